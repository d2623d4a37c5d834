-- Drop a policy, so that it can be created again.
DROP POLICY IF EXISTS {policy} ON {table}
