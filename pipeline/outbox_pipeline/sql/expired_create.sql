-- Create the table of records that Kafka deleted before a consumer group had committed them. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {expired} (
    consumer_group text NOT NULL,
    topic text NOT NULL,
    partition integer NOT NULL,
    committed bigint NOT NULL,
    accounted bigint NOT NULL,
    records bigint NOT NULL,
    until timestamptz,
    PRIMARY KEY (consumer_group, topic, partition)
)
