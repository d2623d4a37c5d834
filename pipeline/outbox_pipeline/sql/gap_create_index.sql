-- Allow only one ongoing gap per slot and kind, even if several watch processes report it.
CREATE UNIQUE INDEX IF NOT EXISTS {gap_index} ON {gap} (slot, code) WHERE ended_at IS NULL AND closed_at IS NULL
