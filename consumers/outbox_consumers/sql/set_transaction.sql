-- Apply the consumer's session settings to this transaction only, for use behind a pooler.
-- They are the time-outs, the date format that psycopg needs, and a durable commit.
SELECT set_config('lock_timeout', %(lock_timeout)s, true),
       set_config('idle_in_transaction_session_timeout', %(idle_timeout)s, true),
       set_config('DateStyle', 'ISO', true),
       set_config(
           'synchronous_commit',
           CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN 'on'
                ELSE current_setting('synchronous_commit') END,
           true
       )
