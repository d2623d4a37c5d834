"""`doctor` and `failover-check`: examine a set-up once, and change nothing."""
