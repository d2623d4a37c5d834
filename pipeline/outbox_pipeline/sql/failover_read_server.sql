-- Read what decides whether a slot survives a promotion, on the primary or on the standby.
SELECT
    (SELECT system_identifier FROM pg_control_system()) AS system_identifier,
    current_setting('server_version_num')::int / 10000 AS major,
    pg_is_in_recovery() AS in_recovery,
    (greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) - '0/0')::bigint AS received,
    current_setting('primary_slot_name') AS primary_slot,
    array_remove(
        regexp_split_to_array(coalesce(current_setting('synchronized_standby_slots', true), ''), '[\s,"]+'), ''
    ) AS waits_for,
    ARRAY(SELECT slot_name::text FROM pg_replication_slots WHERE slot_type = 'physical' AND active) AS standbys,
    ARRAY(
        SELECT slot_name::text FROM pg_replication_slots AS s WHERE (to_jsonb(s) ->> 'synced')::boolean
    ) AS synced,
    (
        SELECT coalesce(jsonb_object_agg(s.slot_name, r.sent_lsn - '0/0'), '{}')
        FROM pg_replication_slots AS s
        JOIN pg_stat_replication AS r ON r.pid = s.active_pid
    ) AS sent
