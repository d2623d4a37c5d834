# Every connector property that we set, in the order of rendering, with the reason for its value.
#
# value     {name} is filled in by profile.py from the definition and the versions found
# why       the reason for the value, or what happens with another one
# set_by    the key of the definition file that sets this property; change it there, not in connect.config
# form      set only if outboxctl watch sends the heartbeats (watch), or only if the connector does (connector)
# payload   set only if the payload column has this type
# needs     set only if the records have a content_type, or if the definition has header_columns
# since     the first Debezium version for which it is set (default: all). Older versions ignore unknown properties
# until     the first Debezium version for which it is no longer set (default: no limit)
# protects  overriding it can lose events, or stop the pipeline without an error
# routes    decides which rows are published, and to which topic; with another value, events do not arrive
#
# Facts were measured on Debezium 3.6.1.Final and 3.7.0.Final with Kafka Connect 4.3.1 and
# PostgreSQL 15 to 18, unless a sentence cites another source.

- key: connector.class
  value: io.debezium.connector.postgresql.PostgresConnector
  why: Debezium's connector for PostgreSQL.
- key: tasks.max
  value: "1"
  why: A slot has one reader; Debezium starts one task, whatever this is set to.
- key: exactly.once.support
  value: "{exactly_once}"
  set_by: connect.exactly_once
  why: Connect rejects the connector unless its workers write records and offsets in one Kafka transaction (KIP-618).

# -- the database --
- {key: database.hostname, value: "{host}", set_by: postgres.connector.host, why: "The database's host, as Connect's workers reach it."}
- {key: database.port, value: "{port}", set_by: postgres.connector.port, why: "The database's port, as Connect's workers reach it."}
- {key: database.user, value: "{user}", set_by: postgres.connector.user, why: "The connector's role. It needs only REPLICATION, and SELECT on the outbox and its heartbeat table."}
- {key: database.password, value: "{password}", set_by: postgres.connector.password, why: "A reference that the worker resolves, because Connect's REST API would show a plaintext password."}
- {key: database.dbname, value: "{database}", set_by: postgres.connector.database, why: A slot belongs to one database.}
- {key: database.sslmode, value: "{sslmode}", set_by: postgres.connector.sslmode, why: "Debezium's default, prefer, falls back to an unencrypted connection and does not verify the server."}
- {key: database.sslrootcert, value: "{sslrootcert}", set_by: postgres.connector.ssl.sslrootcert, why: A path on every worker.}
- {key: database.sslcert, value: "{sslcert}", set_by: postgres.connector.ssl.sslcert, why: A path on every worker.}
- {key: database.sslkey, value: "{sslkey}", set_by: postgres.connector.ssl.sslkey, why: A path on every worker.}
- {key: database.sslpassword, value: "{sslpassword}", set_by: postgres.connector.ssl.sslpassword, why: A reference that the worker resolves.}

# -- identity, slot, publication --
- key: topic.prefix
  value: "{topic_prefix}"
  set_by: connect.topic_prefix
  protects: true
  why: Connect stores the connector's offsets under this prefix. With another prefix, the connector starts without offsets.
- key: plugin.name
  value: pgoutput
  protects: true
  why: The default, decoderbufs, is a library that is not part of PostgreSQL.
- key: slot.name
  value: "{slot}"
  set_by: postgres.slot
  protects: true
  why: Slot names are unique per server, so the default, debezium, conflicts with other connectors.
- key: slot.failover
  value: "{failover}"
  set_by: postgres.failover
  why: For information only. On PostgreSQL 17 and later, outboxctl apply sets the failover option when it creates the slot.
- key: slot.drop.on.stop
  value: "false"
  protects: true
  why: If this is true, every rebalance, update and restart drops the slot. Rows written before it is recreated are lost.
- key: slot.max.retries
  value: "15"
  why: After a restart, the previous connection may still hold the slot. Fifteen attempts, 2 s apart, give it half a minute to close.
- key: slot.retry.delay.ms
  value: "2000"
  why: If the previous connection still holds the slot after a restart, the connector tries again after 2 s. The default is 10 s.
- key: publication.name
  value: "{publication}"
  set_by: postgres.publication
  protects: true
  routes: true
  why: outboxctl apply creates the publication before the slot, because a slot cannot decode rows that are older than its publication.
- key: publication.autocreate.mode
  value: disabled
  protects: true
  why: The default publishes all tables, needs a superuser and breaks UPDATE on every table without a key.
- key: table.include.list
  value: "{table_patterns}"
  set_by: outbox.table
  protects: true
  routes: true
  why: The outbox and its heartbeat table. The entries are regular expressions, so the dots are escaped. With a wrong name, no rows are captured and no error is reported.
- key: skipped.operations
  value: u,d,t
  why: Only inserts reach the router, even if the publication includes other operations.
- key: guardrail.collections.max
  value: "2"
  why: If the include list matches a third table by mistake, the connector fails instead of publishing them all.
- key: guardrail.collections.limit.action
  value: fail
  why: By default, Debezium only logs a warning when guardrail.collections.max is exceeded.

# -- snapshot and offsets --
- key: snapshot.mode
  value: no_data
  protects: true
  why: If offsets are lost, a few rows are sent again instead of the whole table.
- key: offset.mismatch.strategy
  value: no_validation
  protects: true
  why: The trust_* strategies silently recreate a lost slot, which hides the loss. Debezium treats a misspelt value as no_validation.
- key: lsn.flush.mode
  value: connector
  protects: true
  why: With connector_and_driver, the slot can get ahead of the stored offset, and the next restart fails. With manual, the slot never advances.
- key: provide.transaction.metadata
  value: "false"
  protects: true
  why: If this is true, the connector stores offsets at the BEGIN of transactions. In every Debezium version, a restart from such an offset loses rows of interleaved transactions (dbz#76).

# -- what keeps the slot moving --
- key: heartbeat.interval.ms
  value: "0"
  form: watch
  protects: true
  why: The connector's own heartbeat is off, because it stores offsets from which a restart can lose rows (dbz#76). outboxctl watch writes to the heartbeat table instead.
- key: heartbeat.interval.ms
  value: "1000"
  form: connector
  until: "3.7"
  protects: true
  why: Before Debezium 3.7, a restart can lose rows of a transaction that wrote directly after the last stored commit. With a short interval, a later offset is stored quickly.
- key: heartbeat.interval.ms
  value: "10000"
  form: connector
  since: "3.7"
  protects: true
  why: A crash can lose rows if the last heartbeat fell between a transaction's BEGIN and its first row. A long interval makes that rare.
- key: heartbeat.action.query
  value: WITH older AS (DELETE FROM {heartbeat_table} WHERE shard = '{shard}') INSERT INTO {heartbeat_table} (id, shard) VALUES (gen_random_uuid(), '{shard}')
  form: connector
  protects: true
  why: Since PostgreSQL 15, the connector receives nothing while only other tables change, so the slot stalls. A row in the heartbeat table advances it.
- key: message.prefix.exclude.list
  value: (?s).*
  protects: true
  why: By default, the connector publishes every logical message that any tool writes to this database, and stops at one that Kafka rejects.

# -- errors stop the connector instead of losing events --
- key: errors.tolerance
  value: none
  protects: true
  why: With errors.tolerance=all, a row that cannot be routed, converted or produced is dropped, while the connector stays RUNNING.
- key: errors.max.retries
  value: "30"
  why: By default, the connector retries forever while Connect reports RUNNING. Thirty retries, 5 s apart, outlast a restart or failover of up to two and a half minutes.
- key: retriable.restart.connector.wait.ms
  value: "5000"
  why: The pause between retries. The default is 10 s.
- key: internal.custom.retriable.exception
  value: "(?s)Cannot start streaming .* prerequisite state is not met.*"
  why: Without this, Debezium 3.8 does not retry if it reaches a standby that has not been promoted yet, and the task stays failed. Older versions retry anyway.
- key: errors.log.enable
  value: "true"
  why: Logs which record failed.
- key: errors.log.include.messages
  value: "false"
  why: Payloads do not belong in a log.
- key: event.processing.failure.handling.mode
  value: fail
  protects: true
  why: The other values, warn and skip, lose the event.
- key: event.converting.failure.handling.mode
  value: fail
  protects: true
  why: The default turns a value that cannot be converted into NULL, so a payload becomes a tombstone.

# -- speed and memory --
# docs/how-to/deploy/lower-latency.md describes faster settings, and why they are not the default.
- key: poll.interval.ms
  value: "10"
  why: This interval delays every event, by half a second with the default. A shorter one costs CPU while the connector is idle.
- key: producer.override.linger.ms
  value: "2"
  why: The producer waits this long to batch events. The default is 5 ms. With 0, a backlog is delivered more slowly.
- key: max.queue.size.in.bytes
  value: "67108864"
  why: By default, the queue is limited only by its number of rows, and 8,192 large payloads can take 8 GB.

# -- topics --
- key: topic.creation.default.partitions
  value: "{partitions}"
  set_by: kafka.defaults.partitions
  protects: true
  why: Lets Connect create missing topics. Otherwise, the first row of a new aggregate type can block all events, while the connector stays RUNNING.
- key: topic.creation.default.replication.factor
  value: "{replication_factor}"
  set_by: kafka.defaults.replication_factor
  protects: true
  why: The connector fails if only one of partitions and replication factor is set.

# -- the record: these decide the bytes --
- key: key.converter
  value: org.apache.kafka.connect.storage.StringConverter
  protects: true
  why: The key is the text of aggregate_id; JSON would put quotes around it, which changes the partition.
- key: value.converter
  value: org.apache.kafka.connect.storage.StringConverter
  payload: jsonb
  protects: true
  why: Writes the JSON payload unchanged. A JSON converter would encode it a second time, and would turn a tombstone into the text null.
- key: value.converter
  value: io.debezium.converters.BinaryDataConverter
  payload: bytea
  protects: true
  why: Writes the bytes of the payload unchanged.
- key: value.converter.delegate.converter.type
  value: org.apache.kafka.connect.json.JsonConverter
  payload: bytea
  protects: true
  why: This converter writes the records of heartbeats. Without it, the task fails on the first such record.
- key: value.converter.delegate.converter.type.schemas.enable
  value: "false"
  payload: bytea
  why: The records of heartbeats do not need an embedded schema.
- key: binary.handling.mode
  value: bytes
  payload: bytea
  protects: true
  why: The payload must stay bytes for the converter.
- key: header.converter
  value: org.apache.kafka.connect.storage.SimpleHeaderConverter
  protects: true
  why: Writes each header as plain text. A JSON converter would wrap each header in a schema.
- key: extended.headers.enabled
  value: "false"
  why: By default Debezium adds four headers of its own to every record.
- key: tombstones.on.delete
  value: "false"
  why: Pruning a row of the outbox is not an event.

# -- the router --
- key: predicates
  value: "{predicates}"
  protects: true
  routes: true
  why: The predicate limits the router to outbox rows. The router would fail on the rows of any other table.
- key: predicates.isOutbox.type
  value: org.apache.kafka.connect.transforms.predicates.TopicNameMatches
  protects: true
  routes: true
  why: Recognises outbox rows by their original topic, which Debezium names after the table.
- key: predicates.isOutbox.pattern
  value: "{topic_pattern}"
  set_by: outbox.table
  protects: true
  routes: true
  why: Matches the original topic, which Debezium names after the outbox table. If the pattern does not match, rows go to that topic instead of the event topics.
- key: transforms
  value: "{transforms}"
  protects: true
  routes: true
  why: Without the router, rows go to a topic named after the table instead of the event topics, while the connector stays RUNNING.
- key: transforms.outbox.type
  value: io.debezium.transforms.outbox.EventRouter
  protects: true
  routes: true
  why: Debezium's router, which turns a row of the outbox into the record of its event.
- key: transforms.outbox.predicate
  value: isOutbox
  protects: true
  routes: true
  why: Without the predicate, the router also receives the rows of the heartbeat table, and fails on them.
- key: transforms.outbox.table.field.event.key
  value: aggregate_id
  protects: true
  why: The aggregate id is the record's key, so the events of one aggregate stay in order.
- key: transforms.outbox.route.by.field
  value: aggregate_type
  protects: true
  routes: true
  why: One topic for each aggregate type.
- key: transforms.outbox.route.topic.replacement
  value: "{topic_replacement}"
  set_by: kafka.topic
  protects: true
  routes: true
  why: The topic template of the definition.
- key: transforms.outbox.table.op.invalid.behavior
  value: fatal
  protects: true
  why: The outbox is append-only, so an UPDATE indicates a bug and should stop the connector.
- key: transforms.outbox.table.fields.additional.placement
  value: "{placement}"
  protects: true
  why: The standard headers in their standard order, then outbox.header_columns. The router itself adds the `id` header before them.
- key: transforms.outbox.table.field.additional.missing
  value: ignore
  needs: header_columns
  protects: true
  why: A row that was written before a header column was added lacks that column in the WAL. By default it fails the task.
- key: transforms.outbox.table.fields.additional.error.on.missing
  value: "false"
  needs: header_columns
  protects: true
  why: The same setting under its name in Debezium 2.7 and 3.0.

# -- the content type --
- key: transforms.contentType.type
  value: org.apache.kafka.connect.transforms.InsertHeader
  needs: content_type
  why: Kafka's own transformation that adds a constant header.
- key: transforms.contentType.header
  value: content-type
  needs: content_type
  why: The name that FastStream and the Kafka binding of CloudEvents read.
- key: transforms.contentType.value.literal
  value: application/json
  needs: content_type
  payload: jsonb
  why: Tells other frameworks to parse the value.
- key: transforms.contentType.value.literal
  value: application/octet-stream
  needs: content_type
  payload: bytea
  why: Tells other frameworks to leave the value as it is.
- key: transforms.contentType.predicate
  value: isTombstone
  needs: content_type
  why: A tombstone has no content type, because a reader would try to parse its missing value.
- key: transforms.contentType.negate
  value: "true"
  needs: content_type
  why: Applies the transformation to all records except tombstones.
- key: predicates.isTombstone.type
  value: org.apache.kafka.connect.transforms.predicates.RecordIsTombstone
  needs: content_type
  why: Recognises a record without a value.
