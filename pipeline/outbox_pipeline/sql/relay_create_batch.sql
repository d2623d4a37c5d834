-- Create the table of the batches in flight: shard, number and row ids of each. Needs CREATE on the schema.
CREATE TABLE {batch} (
    shard integer NOT NULL,
    n bigint NOT NULL,
    ids {id_type}[] NOT NULL,
    PRIMARY KEY (shard, n)
)
