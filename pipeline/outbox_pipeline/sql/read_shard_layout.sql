-- Read the slots and publications whose names begin like the pipeline's, and the comments on these publications.
SELECT jsonb_build_object(
    'slots', (
        SELECT coalesce(jsonb_agg(slot_name), '[]')
        FROM pg_replication_slots
        WHERE starts_with(slot_name, %(base_slot)s) AND database = current_database()
    ),
    'publications', (
        SELECT coalesce(jsonb_object_agg(pubname, obj_description(oid, 'pg_publication')), '{}')
        FROM pg_publication
        WHERE starts_with(pubname, %(base_publication)s)
    )
) AS layout
