-- The positions of consumer groups, and the run of the server on which they were reached.

-- name: cancel_debts
-- Cancel a consumer's debts of these types in these topics, or in all topics if that parameter is NULL.
UPDATE {position} SET owed = owed - %(types)s::text[]
WHERE consumer = %(consumer)s AND owed ?| %(types)s::text[] AND (%(topics)s::text[] IS NULL OR topic = ANY(%(topics)s))

-- name: cancel_debts_of_other_groups
-- Cancel the debts in these topics of a consumer's other groups, after this group has taken them over.
UPDATE {position} SET owed = jsonb_build_object()
WHERE consumer = %(consumer)s AND cluster_id = %(cluster)s AND group_id <> %(group)s AND topic = ANY(%(topics)s::text[])

-- name: create_position
-- Create the table of positions, with one row for each partition that a group reads. Needs CREATE on the schema.
-- All records before `offset` are finished, except those in `owed`. `leader_epoch` is that of the last finished record.
-- `owed` has, by event type, the first offset, the end offset and the lowest timestamp of the events that await a handler.
-- Each save raises `revision`. Each page keeps free space, so that a save is a cheap HOT update.
CREATE TABLE IF NOT EXISTS {position} (
    consumer text COLLATE "C" NOT NULL,
    cluster_id text NOT NULL,
    group_id text NOT NULL,
    topic text NOT NULL,
    partition integer NOT NULL,
    topic_id text NOT NULL,
    "offset" bigint NOT NULL,
    leader_epoch integer,
    owed jsonb NOT NULL,
    revision bigint NOT NULL,
    PRIMARY KEY (consumer, cluster_id, group_id, topic, partition)
) WITH (fillfactor = 50)

-- name: create_position_with_rights
-- Create that table if it is missing, with the privileges and policies of the table of groups.
-- An upgrade thus gives each role the same access to both, also in a migration that does not know the roles.
DO $position$
DECLARE
    groups regclass := to_regclass({group_name});
    command text;
BEGIN
    IF to_regclass({position_name}) IS NULL THEN
        {create};
        FOR command IN
            SELECT concat('GRANT ', privilege_type, ' ON ', {position_name}, ' TO ',
                          CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
            WHERE pg_class.oid = groups AND grantee <> (SELECT relowner FROM pg_class WHERE oid = to_regclass({position_name}))
            UNION ALL
            SELECT concat('CREATE POLICY ', quote_ident(policyname), ' ON ', {position_name}, ' AS ', permissive, ' FOR ', cmd,
                          ' TO ', (SELECT string_agg(quote_ident(name), ', ') FROM unnest(roles) AS name),
                          ' USING (' || qual || ')', ' WITH CHECK (' || with_check || ')')
            FROM pg_policies
            JOIN pg_class ON relname = tablename AND relnamespace = to_regnamespace(quote_ident(schemaname))
            WHERE pg_class.oid = groups
            UNION ALL
            SELECT concat('ALTER TABLE ', {position_name}, ' ENABLE ROW LEVEL SECURITY')
            FROM pg_class
            WHERE oid = groups AND relrowsecurity
        LOOP
            EXECUTE command;
        END LOOP;
    END IF;
END $position$

-- name: read_positions
-- Read a group's positions.
SELECT topic, partition, revision, topic_id, "offset", leader_epoch, owed
FROM {position}
WHERE consumer = %(consumer)s AND cluster_id = %(cluster)s AND group_id = %(group)s

-- name: read_owed_types
-- List the event types that any group of a consumer owes to a handler.
SELECT DISTINCT jsonb_object_keys(owed) FROM {position} WHERE consumer = %(consumer)s

-- name: save_positions
-- Save positions, but only on the given run of the server (any if NULL), and only in rows that still have the given revision.
-- Revision 0 stands for a row that does not exist. Returns the present run, the version of the group's row, and the saved partitions.
WITH server (run) AS (
    SELECT {server_run}
), given AS (
    SELECT given.*
    FROM server, jsonb_to_recordset(%(positions)s) AS given (
        topic text, partition integer, topic_id text, "offset" bigint, leader_epoch integer, owed jsonb, revision bigint
    )
    WHERE run = coalesce(%(run)s, run)
), updated AS (
    UPDATE {position} AS saved
    SET topic_id = given.topic_id, "offset" = given."offset", leader_epoch = given.leader_epoch, owed = given.owed,
        revision = given.revision + 1
    FROM given
    WHERE consumer = %(consumer)s AND cluster_id = %(cluster)s AND group_id = %(group)s
      AND (saved.topic, saved.partition, saved.revision) = (given.topic, given.partition, given.revision)
    RETURNING saved.topic, saved.partition
), inserted AS (
    INSERT INTO {position} (consumer, cluster_id, group_id, topic, partition, topic_id, "offset", leader_epoch, owed, revision)
    SELECT %(consumer)s, %(cluster)s, %(group)s, topic, partition, topic_id, "offset", leader_epoch, owed, 1
    FROM given
    WHERE revision = 0
    ON CONFLICT (consumer, cluster_id, group_id, topic, partition) DO NOTHING
    RETURNING topic, partition
)
SELECT run,
       (SELECT xmin::text FROM {group} WHERE consumer = %(consumer)s AND cluster_id = %(cluster)s AND group_id = %(group)s),
       (SELECT coalesce(json_agg(json_build_array(topic, partition)), '[]') FROM (TABLE updated UNION ALL TABLE inserted) AS written)
FROM server

-- name: server_run
-- Identify this run of the server. The file's path has the ids of the database and the table.
pg_catalog.concat(EXTRACT(epoch FROM pg_catalog.pg_postmaster_start_time()), ' ', pg_catalog.pg_relation_filepath(pg_catalog.to_regclass({position_name})))
