-- Delete dead letters; later events of their aggregates are published without them.
DELETE FROM {dead_letter} WHERE id = ANY (%(ids)s::{id_type}[]) RETURNING id
