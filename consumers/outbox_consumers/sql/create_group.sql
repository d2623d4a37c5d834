-- Create the table of consumer groups. Kafka forgets a group's offsets after a week without members, or with their topic.
-- `starts` has for each topic its id and the offset at which the group began in each partition. Needs CREATE on the schema.
CREATE TABLE IF NOT EXISTS {group} (
    consumer text COLLATE "C" NOT NULL,
    cluster_id text NOT NULL,
    group_id text NOT NULL,
    starts jsonb NOT NULL,
    PRIMARY KEY (consumer, cluster_id, group_id)
)
