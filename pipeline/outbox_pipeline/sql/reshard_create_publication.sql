-- Create the publication of a new shard, without a table until the cutover. Needs CREATE on the database.
CREATE PUBLICATION {publication} WITH (publish = 'insert', publish_via_partition_root = {via_root})
