-- Convert the data of earlier releases.

-- name: upgrade_groups
-- Add `removed_types` and `split_off` of format 2 to `history`, once. The columns stay, for processes that still use them.
-- Any role may have written the rows, so malformed values are passed over.
DO $upgrade$ BEGIN
    IF (
        SELECT count(*) FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_class ON pg_class.oid = attrelid
        WHERE attrelid = pg_catalog.to_regclass({group_name}) AND pg_catalog.pg_has_role(relowner, 'USAGE')
          AND attname IN ('removed_types', 'split_off', 'distinct_from')
    ) = 3 THEN
        WITH given AS (
            SELECT giver.consumer AS giver, part ->> 'key' AS taker, topic #>> ARRAY[]::text[] AS topic, type #>> ARRAY[]::text[] AS type
            FROM {group} AS giver, jsonb_path_query(split_off, '$.keyvalue()', silent => true) AS part,
                 jsonb_path_query(part, '$.value[*]') AS events,
                 jsonb_path_query(events, '$.topics[*]') AS topic, jsonb_path_query(events, '$.types[*]') AS type
            WHERE NOT (giver.handlers ? (type #>> ARRAY[]::text[]) AND part ->> 'key' = ANY(giver.distinct_from))
        ), affected AS (
            SELECT *, history IS NULL AND handler_history IS NULL AS lacks_history
            FROM {group}
            WHERE format < 4 AND jsonb_typeof(starts) = 'object' AND jsonb_typeof(handlers) = 'object'
              AND (cardinality(removed_types) > 0 OR EXISTS (SELECT FROM given WHERE consumer IN (giver, taker)))
        ), converted AS (
            SELECT consumer, cluster_id, group_id, (
                SELECT jsonb_object_agg(began.key, (
                    SELECT COALESCE(jsonb_object_agg(handled.type, jsonb_build_object(
                        'topic_id', began.value ->> 0,
                        'starts', (
                            SELECT COALESCE(jsonb_object_agg(number - 1, start), jsonb_build_object())
                            FROM jsonb_path_query(began.value -> 1, '$[*]') WITH ORDINALITY AS starts(start, number)
                        ),
                        'has_events', true,
                        'was_removed', handled.type = ANY(removed_types),
                        'taken_from', (
                            SELECT replace(COALESCE(min(giver), ''), '%', '%25') FROM given
                            WHERE (taker, topic, given.type) = (consumer, began.key, handled.type)
                        )
                    )), jsonb_build_object())
                    FROM (
                        SELECT unnest(removed_types) UNION SELECT jsonb_object_keys(handlers) WHERE lacks_history
                    ) AS handled(type)
                    WHERE handled.type IS NOT NULL
                      AND NOT EXISTS (SELECT FROM given WHERE (giver, topic, given.type) = (consumer, began.key, handled.type))
                ) || COALESCE(history -> began.key, jsonb_build_object()))
                FROM jsonb_each(affected.starts) AS began
            ) AS history
            FROM affected
        )
        UPDATE {group} AS stored
        SET history = COALESCE(stored.history || converted.history, converted.history, stored.history), format = 4
        FROM converted
        WHERE (stored.consumer, stored.cluster_id, stored.group_id) = (converted.consumer, converted.cluster_id, converted.group_id);
    END IF;
END $upgrade$
