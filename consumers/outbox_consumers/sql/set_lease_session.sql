-- Let the session that renews a worker's lease stay idle between renewals, whatever the role's settings are.
SELECT set_config('idle_session_timeout', '0', false)
