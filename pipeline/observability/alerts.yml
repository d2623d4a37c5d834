# Alert rules for pipeline shop, on the metrics of `outboxctl watch --serve`, `outboxctl relay --listen`
# and `outboxctl consume --listen`. Scrape them at least once a minute. A relay does not need a watch.
# Short ranges are five seconds longer than whole minutes, because Prometheus 3 leaves out a range's start.
groups:
  - name: outbox-shop
    rules:
      # The findings decide the severity. The maximum bridges a finding that comes and goes, and the last
      # value bridges a restart of the process that reports it.
      - record: pipeline_key:outbox_finding:max
        expr: max by (pipeline, key) (max_over_time(outbox_finding{pipeline="shop"}[65s]))

      - alert: OutboxCritical
        expr: last_over_time(pipeline_key:outbox_finding:max{pipeline="shop", key=~".+"}[1h]) == 2
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "pipeline {{ $labels.pipeline }} has the critical problem {{ $labels.key }}; run outboxctl status for details"
          runbook: outboxctl runbook {{ $labels.key }}

      # A group's dead letters fire OutboxConsumerDeadLetters instead.
      - alert: OutboxWarning
        expr: last_over_time(pipeline_key:outbox_finding:max{pipeline="shop", key!~"group_dead_letters"}[1h]) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "pipeline {{ $labels.pipeline }} has the warning {{ $labels.key }}; run outboxctl status for details"
          runbook: outboxctl runbook {{ $labels.key }}

      # The next three alerts fire if a waiting position has not changed for seven minutes. The positions come
      # from the servers, so neither a restart nor a change of the verdict resets these alerts.
      - alert: OutboxDeliveryStopped
        expr: >-
          min by (pipeline, shard) (min_over_time(outbox_slot_waiting_position{pipeline="shop"}[185s]))
          == max by (pipeline, shard) (max_over_time(outbox_slot_waiting_position{pipeline="shop"}[185s])) > 0
        for: 4m
        labels: {severity: critical}
        annotations:
          summary: "the connector of pipeline {{ $labels.pipeline }} has stopped delivering events; run outboxctl status to see why"
          runbook: outboxctl runbook OutboxDeliveryStopped

      - alert: OutboxGroupStopped
        expr: >-
          min by (pipeline, group) (min_over_time(outbox_group_waiting_position{pipeline="shop"}[185s]))
          == max by (pipeline, group) (max_over_time(outbox_group_waiting_position{pipeline="shop"}[185s])) > 0
        for: 4m
        labels: {severity: critical}
        annotations:
          summary: "consumer group {{ $labels.group }} of pipeline {{ $labels.pipeline }} has unread records and makes no progress"
          runbook: outboxctl runbook OutboxGroupStopped

      # The definition file does not specify the publisher. This series is 1 from the first scrape of a relay
      # until a watch reports that the connector publishes. It carries its last value forward, so a dead relay
      # is still detected.
      - record: pipeline:outbox_relay:expected
        expr: group by (pipeline) (outbox_relay_healthy{pipeline="shop"}) or max by (pipeline) (outbox_relay_publishes{pipeline="shop"}) == 0 or last_over_time(pipeline:outbox_relay:expected{pipeline="shop"}[15d])

      # This also fires if no process reports the position, because rows could then be waiting unnoticed.
      - alert: OutboxRelayStopped
        expr: >-
          min by (pipeline) (min_over_time(outbox_relay_waiting_position{pipeline="shop"}[185s]))
          == max by (pipeline) (max_over_time(outbox_relay_waiting_position{pipeline="shop"}[185s])) > 0
          or pipeline:outbox_relay:expected{pipeline="shop"} == 1
          unless on (pipeline) last_over_time(outbox_relay_waiting_position{pipeline="shop"}[185s])
        for: 4m
        labels: {severity: critical}
        annotations:
          summary: "the relay of pipeline {{ $labels.pipeline }} has stopped delivering events, or is not running; run outboxctl status to see why"
          runbook: outboxctl runbook OutboxRelayStopped

      - alert: OutboxRelayUnhealthy
        expr: min by (pipeline) (outbox_relay_healthy{pipeline="shop"}) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a relay of pipeline {{ $labels.pipeline }} is missing a worker, cannot reach a server, or hangs"
          runbook: outboxctl runbook OutboxRelayUnhealthy

      - record: pipeline:outbox_relay_pruning_failed:max
        expr: max by (pipeline) (outbox_relay_pruning_failed{pipeline="shop"})

      - alert: OutboxNotMaintained
        expr: max by (pipeline) (outbox_watch_maintenance_failures_in_a_row{pipeline="shop"}) >= 2 or last_over_time(pipeline:outbox_relay_pruning_failed:max{pipeline="shop"}[1h]) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "pruning keeps failing for pipeline {{ $labels.pipeline }}, so its tables keep growing; see the log of the watch or the relay"
          runbook: outboxctl runbook OutboxNotMaintained

      - alert: OutboxSlow
        expr: max by (pipeline, shard) (outbox_commit_to_kafka_seconds{pipeline="shop"}) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a heartbeat of pipeline {{ $labels.pipeline }} takes {{ $value | humanizeDuration }} from commit to Kafka"
          runbook: outboxctl runbook OutboxSlow

      - alert: OutboxConsumerBlocked
        expr: max by (consumer) (outbox_consumer_held_records{}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "consumer {{ $labels.consumer }} is stuck on an event: {{ $value }} records are waiting behind it"
          runbook: outboxctl runbook OutboxConsumerBlocked

      - alert: OutboxConsumerUnhealthy
        expr: min by (consumer) (outbox_consumer_healthy{}) == 0 or min by (consumer) (outbox_durable_worker_healthy{}) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "a process of consumer {{ $labels.consumer }} is stalled or cannot reach its servers"
          runbook: outboxctl runbook OutboxConsumerUnhealthy

      # The alerts on these series use the last value within 15 days (Prometheus's default retention), so they
      # keep firing while the consumer is down. The series have no instance label, so a 0 from a new process
      # clears an alert. The pipeline label prevents the rule files of different pipelines from writing the
      # same series.
      - record: consumer:outbox_consumer_dead_letters:max
        expr: max by (consumer) (outbox_consumer_dead_letters or outbox_group_dead_letters)
        labels: {pipeline: "shop"}
      - record: consumer:outbox_consumer_incompatible_events:max
        expr: max by (consumer) (outbox_consumer_incompatible_events or outbox_durable_incompatible_jobs or outbox_group_incompatible_events)
        labels: {pipeline: "shop"}
      - record: consumer:outbox_consumer_unknown_types:max
        expr: max by (consumer) (outbox_consumer_unknown_types)
        labels: {pipeline: "shop"}
      - record: consumer:outbox_durable_dead_jobs:max
        expr: max by (consumer) (outbox_durable_dead_jobs)
        labels: {pipeline: "shop"}

      - alert: OutboxConsumerDeadLetters
        expr: max by (consumer) (last_over_time(consumer:outbox_consumer_dead_letters:max{pipeline="shop"}[15d])) > 0
        labels: {severity: warning}
        annotations:
          summary: "consumer {{ $labels.consumer }} has dead letters: someone must retry or discard them"
          runbook: outboxctl runbook OutboxConsumerDeadLetters

      - alert: OutboxConsumerUnknownTypes
        expr: max by (consumer) (last_over_time(consumer:outbox_consumer_unknown_types:max{pipeline="shop"}[15d])) > 0
        labels: {severity: warning}
        annotations:
          summary: "consumer {{ $labels.consumer }} has skipped events of a type that it neither handles nor ignores"
          runbook: outboxctl runbook OutboxConsumerUnknownTypes

      # The delay lets a rolling deployment finish.
      - alert: OutboxConsumerIncompatibleEvents
        expr: max by (consumer) (last_over_time(consumer:outbox_consumer_incompatible_events:max{pipeline="shop"}[15d])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "consumer {{ $labels.consumer }} has events that wait for a release which can read them"
          runbook: outboxctl runbook OutboxConsumerIncompatibleEvents

      - alert: OutboxConsumerParked
        expr: max by (consumer) (outbox_consumer_oldest_parked_seconds) > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "consumer {{ $labels.consumer }} has an event that has been parked for more than 30 minutes"
          runbook: outboxctl runbook OutboxConsumerParked

      - alert: OutboxConsumerFailing
        expr: sum by (consumer) (increase(outbox_consumer_events_total{outcome="failures"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "handlers of consumer {{ $labels.consumer }} have been failing repeatedly for 15 minutes"
          runbook: outboxctl runbook OutboxConsumerFailing

      - alert: OutboxJobsDead
        expr: max by (consumer) (last_over_time(consumer:outbox_durable_dead_jobs:max{pipeline="shop"}[15d])) > 0
        labels: {severity: warning}
        annotations:
          summary: "jobs of durable inbox {{ $labels.consumer }} have failed permanently: someone must decide what to do with them"
          runbook: outboxctl runbook OutboxJobsDead

      - alert: OutboxWebhookBehind
        expr: max by (job, endpoint) (outbox_webhook_oldest_waiting_seconds > 300 or outbox_webhook_dead > 0 or outbox_webhook_active == 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "webhook endpoint {{ $labels.endpoint }} is not receiving its events"
          runbook: outboxctl runbook OutboxWebhookBehind

      # With a relay, the watch is optional, so its absence is reported only for one day after its last
      # scrape.
      - alert: OutboxWatchGone
        expr: (absent(outbox_severity{pipeline="shop"}) unless (pipeline:outbox_relay:expected{pipeline="shop"} == 1 unless on (pipeline) last_over_time(outbox_severity{pipeline="shop"}[1d]))) or (time() - outbox_last_sample_timestamp_seconds{pipeline="shop"} > 120)
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "no current monitoring data for pipeline shop: outboxctl watch is down or stuck, or the relay has never been scraped"
          runbook: outboxctl runbook OutboxWatchGone
