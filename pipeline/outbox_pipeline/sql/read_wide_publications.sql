-- Read the publications that get every new table of a schema, the commands of connected readers other than Debezium, and which of some tables do not exist yet.
SELECT
    ARRAY(
        SELECT p.pubname::text FROM pg_publication AS p
        WHERE p.puballtables
        ORDER BY 1
    ) AS publications,
    ARRAY(
        SELECT a.query FROM pg_replication_slots AS r JOIN pg_stat_activity AS a ON a.pid = r.active_pid
        WHERE r.database = current_database() AND r.plugin = 'pgoutput'
            AND NOT starts_with(a.application_name, %(debezium)s)
    ) AS readers,
    ARRAY(
        SELECT wanted FROM unnest(%(tables)s::text[]) AS wanted
        WHERE NOT EXISTS (
            SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
            WHERE n.nspname = %(schema)s AND c.relname = wanted
        )
    ) AS new_tables
