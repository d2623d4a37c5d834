-- Forbid nested loops in this transaction. The planner expects one row in a range that is newer than its statistics.
SELECT set_config('enable_nestloop', 'off', true)
