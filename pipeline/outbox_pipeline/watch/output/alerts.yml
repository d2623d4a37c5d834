# Alert rules for pipeline $pipeline, on the metrics of `outboxctl watch --serve` and `outboxctl relay
# --listen`. A relay does not need a watch. Each alert has a unit test and a runbook (outboxctl runbook
# ALERT). The verdict identifies the cause, so each cause fires one alert.
groups:
  - name: outbox-$pipeline
    rules:
      # The definition file does not specify the publisher. This series is 1 from the first scrape of a relay
      # until a watch reports that the connector publishes. It carries its last value forward, so a dead relay
      # is still detected.
      - record: pipeline:outbox_relay:expected
        expr: group by (pipeline) (outbox_relay_healthy{pipeline="$pipeline"}) or max by (pipeline) (outbox_relay_publishes{pipeline="$pipeline"}) == 0 or last_over_time(pipeline:outbox_relay:expected{pipeline="$pipeline"}[15d])

      # These series keep their values while no relay serves the metric, so a restart does not clear an alert.
      - record: pipeline:outbox_relay_events_missing:last
        expr: max by (pipeline) (outbox_relay_events_missing{pipeline="$pipeline"}) or (last_over_time(pipeline:outbox_relay_events_missing:last{pipeline="$pipeline"}[1h]) and pipeline:outbox_relay:expected{pipeline="$pipeline"} == 1)
      - record: pipeline:outbox_relay_events_unknown:last
        expr: max by (pipeline) (outbox_relay_events_unknown{pipeline="$pipeline"}) or (last_over_time(pipeline:outbox_relay_events_unknown:last{pipeline="$pipeline"}[1h]) and pipeline:outbox_relay:expected{pipeline="$pipeline"} == 1)
      - record: pipeline:outbox_relay_waiting_dead_letters:last
        expr: max by (pipeline) (outbox_relay_waiting_dead_letters{pipeline="$pipeline"}) or (last_over_time(pipeline:outbox_relay_waiting_dead_letters:last{pipeline="$pipeline"}[1h]) and pipeline:outbox_relay:expected{pipeline="$pipeline"} == 1)
      - record: pipeline:outbox_relay_pruning_failed:last
        expr: max by (pipeline) (outbox_relay_pruning_failed{pipeline="$pipeline"}) or (last_over_time(pipeline:outbox_relay_pruning_failed:last{pipeline="$pipeline"}[1h]) and pipeline:outbox_relay:expected{pipeline="$pipeline"} == 1)

      - alert: OutboxEventsAtRisk
        expr: max by (pipeline, shard, key) (outbox_finding{pipeline="$pipeline", $OutboxEventsAtRisk}) == 2 or label_replace(pipeline:outbox_relay_events_missing:last{pipeline="$pipeline"} > 0, "key", "events_missing", "", "")
        labels: {severity: critical}
        annotations:
          summary: "{{ $$labels.key }}: events of pipeline {{ $$labels.pipeline }} are being lost or were lost"
          runbook: outboxctl runbook OutboxEventsAtRisk

      - alert: OutboxReconciliationStale
        expr: max by (pipeline) (outbox_finding{pipeline="$pipeline", $OutboxReconciliationStale}) >= 1 or max by (pipeline) (max_over_time(outbox_relay_comparison_current{pipeline="$pipeline"}[2m])) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "recent events of pipeline {{ $$labels.pipeline }} have not been compared with Kafka, so a loss would go unnoticed"
          runbook: outboxctl runbook OutboxReconciliationStale

      - alert: OutboxEventsUnknown
        expr: max by (pipeline) (outbox_finding{pipeline="$pipeline", $OutboxEventsUnknown}) >= 1 or pipeline:outbox_relay_events_unknown:last{pipeline="$pipeline"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "it is not known whether some events of pipeline {{ $$labels.pipeline }} reached Kafka"
          runbook: outboxctl runbook OutboxEventsUnknown

      - alert: OutboxSlotUnreserved
        expr: max by (pipeline, shard) (outbox_finding{pipeline="$pipeline", $OutboxSlotUnreserved}) == 2
        labels: {severity: critical}
        annotations:
          summary: "the slot of pipeline {{ $$labels.pipeline }} will be lost at the next checkpoint; it can still be saved until then"
          runbook: outboxctl runbook OutboxSlotUnreserved

      - alert: OutboxEndIsNear
        expr: max by (pipeline, key) (outbox_finding{pipeline="$pipeline", $OutboxEndIsNear}) == 2
        labels: {severity: critical}
        annotations:
          summary: "{{ $$labels.key }}: pipeline {{ $$labels.pipeline }} is about to lose its slot or fill the disk; run outboxctl status to see what is retaining WAL"
          runbook: outboxctl runbook OutboxEndIsNear

      - alert: OutboxTimeRunsOut
        expr: max by (pipeline, shard) (outbox_time_left_seconds{pipeline="$pipeline", bound="earliest"}) < $critical_seconds
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "pipeline {{ $$labels.pipeline }} may lose its slot or fill the disk in {{ $$value | humanizeDuration }}"
          runbook: outboxctl runbook OutboxTimeRunsOut

      - alert: OutboxTimeRunsOutSoon
        expr: max by (pipeline, shard) (outbox_time_left_seconds{pipeline="$pipeline", bound="earliest"}) < $warn_seconds
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "pipeline {{ $$labels.pipeline }} may lose its slot or fill the disk in {{ $$value | humanizeDuration }}"
          runbook: outboxctl runbook OutboxTimeRunsOutSoon

      # Warnings about an unreachable server or about failover are ignored unless the slot has also stopped advancing.
      - alert: OutboxDeliveryStopped
        expr: max by (pipeline, shard) (outbox_verdict{pipeline="$pipeline", $OutboxDeliveryStopped} unless (outbox_finding{pipeline="$pipeline", key=~".+_unreachable|failover_not_ready"} == 1 unless ignoring (key) outbox_finding{pipeline="$pipeline", key=~"connector_down|kafka_not_acking"} >= 1)) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "pipeline {{ $$labels.pipeline }} has delivered nothing for 5 minutes; run outboxctl status to see why"
          runbook: outboxctl runbook OutboxDeliveryStopped

      - alert: OutboxConnectorLeftStopped
        expr: max by (pipeline, shard, key) (outbox_finding{pipeline="$pipeline", $OutboxConnectorLeftStopped}) >= 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $$labels.key }}: the connector of pipeline {{ $$labels.pipeline }} has been paused or stopped for an hour; resume it unless that is intended"
          runbook: outboxctl runbook OutboxConnectorLeftStopped

      - alert: OutboxDatabaseProblem
        expr: max by (pipeline, key) (outbox_finding{pipeline="$pipeline", $OutboxDatabaseProblem}) == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the database of pipeline {{ $$labels.pipeline }} has a problem that affects the application's writes or the connector; run outboxctl status for details"
          runbook: outboxctl runbook OutboxDatabaseProblem

      - alert: OutboxShardsDiffer
        expr: max by (pipeline, key) (outbox_finding{pipeline="$pipeline", $OutboxShardsDiffer}) >= 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $$labels.key }}: the live shards of pipeline {{ $$labels.pipeline }} differ from the shards in its definition"
          runbook: outboxctl runbook OutboxShardsDiffer

      - alert: OutboxPinned
        expr: max by (pipeline) (outbox_finding{pipeline="$pipeline", $OutboxPinned}) >= 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "an open transaction is forcing the slot of pipeline {{ $$labels.pipeline }} to retain WAL; run outboxctl status to identify it"
          runbook: outboxctl runbook OutboxPinned

      - alert: OutboxHeartbeatMissing
        expr: max by (pipeline) (outbox_finding{pipeline="$pipeline", $OutboxHeartbeatMissing}) >= 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "pipeline {{ $$labels.pipeline }} is idle and no heartbeats advance its slot, so WAL piles up"
          runbook: outboxctl runbook OutboxHeartbeatMissing

      - alert: OutboxGroupBehind
        expr: max by (pipeline, key) (outbox_finding{pipeline="$pipeline", $OutboxGroupBehind}) >= 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $$labels.key }}: a consumer group of pipeline {{ $$labels.pipeline }} is not keeping up"
          runbook: outboxctl runbook OutboxGroupBehind

      # A restarted relay measures the wait from zero. The range of two minutes bridges that gap.
      - alert: OutboxRelayStopped
        expr: max by (pipeline, key) (outbox_finding{pipeline="$pipeline", $OutboxRelayStopped}) >= 1 or label_replace(max by (pipeline) (max_over_time(outbox_relay_oldest_waiting_seconds{pipeline="$pipeline"}[2m])) > 60, "key", "relay_behind", "", "") or label_replace(pipeline:outbox_relay:expected{pipeline="$pipeline"} == 1 unless on (pipeline) (outbox_relay_healthy{pipeline="$pipeline"} or outbox_relay_workers{pipeline="$pipeline"} > 0), "key", "relay_not_running", "", "")
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $$labels.key }}: events of pipeline {{ $$labels.pipeline }} are waiting for the relay; run outboxctl status to see why"
          runbook: outboxctl runbook OutboxRelayStopped

      - alert: OutboxRelayDeadLetters
        expr: max by (pipeline) (outbox_finding{pipeline="$pipeline", $OutboxRelayDeadLetters}) >= 1 or pipeline:outbox_relay_waiting_dead_letters:last{pipeline="$pipeline"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "events of pipeline {{ $$labels.pipeline }} could not be published; retry or discard these dead letters"
          runbook: outboxctl runbook OutboxRelayDeadLetters

      # This also fires if no relay can measure the backlog, or if the relays keep exiting before they have done so.
      - alert: OutboxRelayUnhealthy
        expr: min by (pipeline) (outbox_relay_healthy{pipeline="$pipeline"}) == 0 or (group by (pipeline) (last_over_time(outbox_relay_healthy{pipeline="$pipeline"}[4m])) unless on (pipeline) outbox_relay_oldest_waiting_seconds{pipeline="$pipeline"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "a relay of pipeline {{ $$labels.pipeline }} is missing a worker, cannot read the outbox or reach the broker, or hangs"
          runbook: outboxctl runbook OutboxRelayUnhealthy

      - alert: OutboxHousekeeping
        expr: max by (pipeline, key) (outbox_finding{pipeline="$pipeline", $OutboxHousekeeping}) >= 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $$labels.key }} in pipeline {{ $$labels.pipeline }}"
          runbook: outboxctl runbook OutboxHousekeeping

      - alert: OutboxNotMaintained
        expr: max by (pipeline) (outbox_watch_maintenance_failures_in_a_row{pipeline="$pipeline"}) >= 2 or pipeline:outbox_relay_pruning_failed:last{pipeline="$pipeline"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "pruning keeps failing for pipeline {{ $$labels.pipeline }}, so its tables keep growing; see the log of the watch or the relay"
          runbook: outboxctl runbook OutboxNotMaintained

      - alert: OutboxSlow
        expr: max by (pipeline, shard) (outbox_commit_to_kafka_seconds{pipeline="$pipeline"}) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a heartbeat of pipeline {{ $$labels.pipeline }} takes {{ $$value | humanizeDuration }} from commit to Kafka"
          runbook: outboxctl runbook OutboxSlow

      - alert: OutboxConsumerBlocked
        expr: max by (consumer) (outbox_consumer_held_records{}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "consumer {{ $$labels.consumer }} is stuck on an event: {{ $$value }} records are waiting behind it"
          runbook: outboxctl runbook OutboxConsumerBlocked

      - alert: OutboxConsumerUnhealthy
        expr: min by (consumer) (outbox_consumer_healthy{}) == 0 or min by (consumer) (outbox_durable_worker_healthy{}) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "a process of consumer {{ $$labels.consumer }} is stalled or cannot reach its servers"
          runbook: outboxctl runbook OutboxConsumerUnhealthy

      # The alerts on these series use the last value within 15 days (Prometheus's default retention), so they
      # keep firing while the consumer is down. The series have no instance label, so a 0 from a new process
      # clears an alert. The pipeline label prevents the rule files of different pipelines from writing the
      # same series.
      - record: consumer:outbox_consumer_dead_letters:max
        expr: max by (consumer) (outbox_consumer_dead_letters)
        labels: {pipeline: "$pipeline"}
      - record: consumer:outbox_consumer_unknown_types:max
        expr: max by (consumer) (outbox_consumer_unknown_types)
        labels: {pipeline: "$pipeline"}
      - record: consumer:outbox_durable_dead_jobs:max
        expr: max by (consumer) (outbox_durable_dead_jobs)
        labels: {pipeline: "$pipeline"}

      - alert: OutboxConsumerDeadLetters
        expr: max by (consumer) (last_over_time(consumer:outbox_consumer_dead_letters:max{pipeline="$pipeline"}[15d])) > 0
        labels: {severity: warning}
        annotations:
          summary: "consumer {{ $$labels.consumer }} has dead letters: someone must retry or discard them"
          runbook: outboxctl runbook OutboxConsumerDeadLetters

      - alert: OutboxConsumerUnknownTypes
        expr: max by (consumer) (last_over_time(consumer:outbox_consumer_unknown_types:max{pipeline="$pipeline"}[15d])) > 0
        labels: {severity: warning}
        annotations:
          summary: "consumer {{ $$labels.consumer }} has skipped events of a type that it neither handles nor ignores"
          runbook: outboxctl runbook OutboxConsumerUnknownTypes

      - alert: OutboxConsumerParked
        expr: max by (consumer) (outbox_consumer_oldest_parked_seconds) > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "consumer {{ $$labels.consumer }} has an event that has been parked for more than 30 minutes"
          runbook: outboxctl runbook OutboxConsumerParked

      - alert: OutboxConsumerFailing
        expr: sum by (consumer) (increase(outbox_consumer_events_total{outcome="failures"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "handlers of consumer {{ $$labels.consumer }} have been failing repeatedly for 15 minutes"
          runbook: outboxctl runbook OutboxConsumerFailing

      - alert: OutboxJobsDead
        expr: max by (consumer) (last_over_time(consumer:outbox_durable_dead_jobs:max{pipeline="$pipeline"}[15d])) > 0
        labels: {severity: warning}
        annotations:
          summary: "jobs of durable inbox {{ $$labels.consumer }} have failed permanently: someone must decide what to do with them"
          runbook: outboxctl runbook OutboxJobsDead

      - alert: OutboxWebhookBehind
        expr: max by (job, endpoint) (outbox_webhook_oldest_waiting_seconds > 300 or outbox_webhook_dead > 0 or outbox_webhook_active == 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "webhook endpoint {{ $$labels.endpoint }} is not receiving its events"
          runbook: outboxctl runbook OutboxWebhookBehind

      - alert: OutboxWatchBlind
        expr: min by (pipeline, source) (outbox_source_up{pipeline="$pipeline"}) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the watch of pipeline {{ $$labels.pipeline }} has been unable to query {{ $$labels.source }} for 15 minutes"
          runbook: outboxctl runbook OutboxWatchBlind

      # With a relay, the watch is optional, so its absence is reported only for one day after its last
      # scrape.
      - alert: OutboxWatchGone
        expr: (absent(outbox_severity{pipeline="$pipeline"}) unless (pipeline:outbox_relay:expected{pipeline="$pipeline"} == 1 unless on (pipeline) last_over_time(outbox_severity{pipeline="$pipeline"}[1d]))) or (time() - outbox_last_sample_timestamp_seconds{pipeline="$pipeline"} > 120)
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "no current monitoring data for pipeline $pipeline: outboxctl watch is down or stuck, or the relay has never been scraped"
          runbook: outboxctl runbook OutboxWatchGone
