# Each rule fires, and keeps quiet in a similar case. Run: promtool test rules alerts_test.yml
# tests/unit/pipeline/test_alert_rules.py also takes the watch's own metrics through the rules.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: OutboxCritical fires, also while the finding comes and goes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="connector_down"}'
        values: '2 0 2 0 2 0 2 0'
    promql_expr_test:
      - expr: group by (severity) (ALERTS{alertname="OutboxCritical", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{severity="critical"}', value: 1}]
  - name: OutboxCritical fires for an hour after its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="events_missing"}'
        values: '2x5 stale'
    promql_expr_test:
      - expr: group by (severity) (ALERTS{alertname="OutboxCritical", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{labels: '{severity="critical"}', value: 1}]
      - expr: group by (severity) (ALERTS{alertname="OutboxCritical", alertstate="firing"})
        eval_time: 70m
        exp_samples: []
  - name: OutboxCritical clears when a new process no longer reports the finding
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="slot_lost", instance="a"}'
        values: '2x5 stale'
      - series: 'outbox_finding{pipeline="shop", key="slot_lost", instance="b"}'
        values: '_x7 0x5'
    promql_expr_test:
      - expr: group by (severity) (ALERTS{alertname="OutboxCritical", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{severity="critical"}', value: 1}]
      - expr: group by (severity) (ALERTS{alertname="OutboxCritical", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
  - name: OutboxCritical keeps quiet for a single sample
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="task_failed"}'
        values: '0 0 2 0x10'
    promql_expr_test:
      - expr: group by (severity) (max_over_time(ALERTS{alertname="OutboxCritical", alertstate="firing"}[12m]))
        eval_time: 12m
        exp_samples: []
  - name: OutboxCritical keeps quiet for another pipeline
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="other", key="slot_lost"}'
        values: '2x10'
    promql_expr_test:
      - expr: group by (severity) (max_over_time(ALERTS{alertname="OutboxCritical", alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples: []
  - name: OutboxWarning fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="database_problem"}'
        values: '1x15'
    promql_expr_test:
      - expr: group by (severity) (ALERTS{alertname="OutboxWarning", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{severity="warning"}', value: 1}]
  - name: OutboxWarning keeps quiet for a short warning
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="connector_flapping"}'
        values: '1x6 0x10'
    promql_expr_test:
      - expr: group by (severity) (max_over_time(ALERTS{alertname="OutboxWarning", alertstate="firing"}[16m]))
        eval_time: 16m
        exp_samples: []
  - name: OutboxDeliveryStopped fires for the shard that has stopped
    interval: 1m
    input_series:
      - series: 'outbox_slot_waiting_position{pipeline="shop", shard="1"}'
        values: '100+1x20'
      - series: 'outbox_slot_waiting_position{pipeline="shop", shard="2"}'
        values: '100+1x5 105x15'
    promql_expr_test:
      - expr: group by (severity) (ALERTS{alertname="OutboxDeliveryStopped", alertstate="firing"})
        eval_time: 11m
        exp_samples: []
      - expr: group by (severity) (ALERTS{alertname="OutboxDeliveryStopped", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{severity="critical"}', value: 1}]
  - name: OutboxDeliveryStopped keeps quiet if the position changes or nothing waits
    interval: 1m
    input_series:
      - series: 'outbox_slot_waiting_position{pipeline="shop"}'
        values: '100+1x10 0x20 110 110 0 110 110 0 110 110 0'
    promql_expr_test:
      - expr: group by (severity) (max_over_time(ALERTS{alertname="OutboxDeliveryStopped", alertstate="firing"}[40m]))
        eval_time: 40m
        exp_samples: []
  - name: OutboxGroupStopped fires
    interval: 1m
    input_series:
      - series: 'outbox_group_waiting_position{pipeline="shop", group="billing"}'
        values: '0x5 100x15'
    promql_expr_test:
      - expr: group by (severity) (ALERTS{alertname="OutboxGroupStopped", alertstate="firing"})
        eval_time: 12m
        exp_samples: []
      - expr: group by (severity) (ALERTS{alertname="OutboxGroupStopped", alertstate="firing"})
        eval_time: 13m
        exp_samples: [{labels: '{severity="critical"}', value: 1}]
  - name: OutboxGroupStopped keeps quiet for a slow group
    interval: 1m
    input_series:
      - series: 'outbox_group_waiting_position{pipeline="shop", group="billing"}'
        values: '0 100x4 101x4 102x4 103x4'
    promql_expr_test:
      - expr: group by (severity) (max_over_time(ALERTS{alertname="OutboxGroupStopped", alertstate="firing"}[19m]))
        eval_time: 19m
        exp_samples: []
  - name: OutboxRelayStopped fires while relays with new addresses come and go
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1 stale'
      - series: 'outbox_relay_waiting_position{pipeline="shop", instance="a"}'
        values: '7 stale'
      - series: 'outbox_relay_waiting_position{pipeline="shop", instance="b"}'
        values: '_x4 7 stale'
      - series: 'outbox_relay_waiting_position{pipeline="shop", instance="c"}'
        values: '_x9 7 stale'
    promql_expr_test:
      - expr: group by (severity) (ALERTS{alertname="OutboxRelayStopped", alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{severity="critical"}', value: 1}]
      - expr: group by (severity) (ALERTS{alertname="OutboxRelayStopped", alertstate="firing"})
        eval_time: 9m
        exp_samples: [{labels: '{severity="critical"}', value: 1}]
      - expr: group by (severity) (ALERTS{alertname="OutboxRelayStopped", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{severity="critical"}', value: 1}]
  - name: OutboxRelayStopped keeps quiet during a long backfill
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x30'
      - series: 'outbox_relay_waiting_position{pipeline="shop"}'
        values: '1+1000x30'
    promql_expr_test:
      - expr: group by (severity) (max_over_time(ALERTS{alertname="OutboxRelayStopped", alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []
  - name: OutboxRelayStopped keeps quiet if only the watch is scraped
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1 stale'
      - series: 'outbox_relay_waiting_position{pipeline="shop", instance="watch"}'
        values: '0x30'
    promql_expr_test:
      - expr: group by (severity) (max_over_time(ALERTS{alertname="OutboxRelayStopped", alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []
  - name: OutboxWebhookBehind fires
    interval: 1m
    input_series:
      - series: 'outbox_webhook_oldest_waiting_seconds{endpoint="slow"}'
        values: '400x30'
      - series: 'outbox_webhook_dead{endpoint="rejects"}'
        values: '1x30'
      - series: 'outbox_webhook_active{endpoint="gone"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxWebhookBehind
        exp_alerts:
          - exp_labels: {severity: warning, endpoint: slow}
            exp_annotations:
              summary: "webhook endpoint slow is not receiving its events"
              runbook: outboxctl runbook OutboxWebhookBehind
          - exp_labels: {severity: warning, endpoint: rejects}
            exp_annotations:
              summary: "webhook endpoint rejects is not receiving its events"
              runbook: outboxctl runbook OutboxWebhookBehind
          - exp_labels: {severity: warning, endpoint: gone}
            exp_annotations:
              summary: "webhook endpoint gone is not receiving its events"
              runbook: outboxctl runbook OutboxWebhookBehind
  - name: OutboxWebhookBehind keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_webhook_dead{endpoint="rejects"}'
        values: '1x5 0x25'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxWebhookBehind
        exp_alerts: []
  - name: OutboxWebhookBehind resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_webhook_dead{endpoint="rejects"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxWebhookBehind
        exp_alerts: []
  - name: OutboxRelayUnhealthy fires
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxRelayUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop}
            exp_annotations:
              summary: "a relay of pipeline shop is missing a worker, cannot reach a server, or hangs"
              runbook: outboxctl runbook OutboxRelayUnhealthy
  - name: OutboxRelayUnhealthy keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x30'
      - series: 'outbox_relay_waiting_position{pipeline="shop"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxRelayUnhealthy
        exp_alerts: []
  - name: OutboxRelayUnhealthy resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '0x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxRelayUnhealthy
        exp_alerts: []
  - name: OutboxNotMaintained fires
    interval: 1m
    input_series:
      - series: 'outbox_watch_maintenance_failures_in_a_row{pipeline="shop"}'
        values: '0x5 1x5 2x30'
    alert_rule_test:
      - eval_time: 43m
        alertname: OutboxNotMaintained
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop}
            exp_annotations:
              summary: "pruning keeps failing for pipeline shop, so its tables keep growing; see the log of the watch or the relay"
              runbook: outboxctl runbook OutboxNotMaintained
  - name: OutboxNotMaintained keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_watch_maintenance_failures_in_a_row{pipeline="shop"}'
        values: '1x45'
    alert_rule_test:
      - eval_time: 43m
        alertname: OutboxNotMaintained
        exp_alerts: []
  - name: OutboxNotMaintained resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_watch_maintenance_failures_in_a_row{pipeline="shop"}'
        values: '2x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxNotMaintained
        exp_alerts: []
  - name: OutboxSlow fires
    interval: 1m
    input_series:
      - series: 'outbox_commit_to_kafka_seconds{pipeline="shop"}'
        values: '9x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxSlow
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop}
            exp_annotations:
              summary: "a heartbeat of pipeline shop takes 9s from commit to Kafka"
              runbook: outboxctl runbook OutboxSlow
  - name: OutboxSlow keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_commit_to_kafka_seconds{pipeline="shop"}'
        values: '0.02x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxSlow
        exp_alerts: []
  - name: OutboxSlow resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_commit_to_kafka_seconds{pipeline="shop"}'
        values: '9x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxSlow
        exp_alerts: []
  - name: OutboxConsumerBlocked fires
    interval: 1m
    input_series:
      - series: 'outbox_consumer_held_records{consumer="billing"}'
        values: '7x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxConsumerBlocked
        exp_alerts:
          - exp_labels: {severity: critical, consumer: billing}
            exp_annotations:
              summary: "consumer billing is stuck on an event: 7 records are waiting behind it"
              runbook: outboxctl runbook OutboxConsumerBlocked
  - name: OutboxConsumerBlocked keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_consumer_held_records{consumer="billing"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxConsumerBlocked
        exp_alerts: []
  - name: OutboxConsumerBlocked resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_consumer_held_records{consumer="billing"}'
        values: '7x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxConsumerBlocked
        exp_alerts: []
  - name: OutboxConsumerUnhealthy fires
    interval: 1m
    input_series:
      - series: 'outbox_consumer_healthy{consumer="billing"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxConsumerUnhealthy
        exp_alerts:
          - exp_labels: {severity: critical, consumer: billing}
            exp_annotations:
              summary: "a process of consumer billing is stalled or cannot reach its servers"
              runbook: outboxctl runbook OutboxConsumerUnhealthy
  - name: OutboxConsumerUnhealthy fires for a worker of jobs or webhooks
    interval: 1m
    input_series:
      - series: 'outbox_consumer_healthy{consumer="billing"}'
        values: '1x30'
      - series: 'outbox_durable_worker_healthy{consumer="billing"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxConsumerUnhealthy
        exp_alerts:
          - exp_labels: {severity: critical, consumer: billing}
            exp_annotations:
              summary: "a process of consumer billing is stalled or cannot reach its servers"
              runbook: outboxctl runbook OutboxConsumerUnhealthy
  - name: OutboxConsumerUnhealthy keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_consumer_healthy{consumer="billing"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxConsumerUnhealthy
        exp_alerts: []
  - name: OutboxConsumerUnhealthy resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_consumer_healthy{consumer="billing"}'
        values: '0x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxConsumerUnhealthy
        exp_alerts: []
  - name: OutboxConsumerDeadLetters fires, also after its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_consumer_dead_letters{consumer="billing"}'
        values: '3x5 stale'  # the consumer stays down
    alert_rule_test:
      - eval_time: 130m
        alertname: OutboxConsumerDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing}
            exp_annotations:
              summary: "consumer billing has dead letters: someone must retry or discard them"
              runbook: outboxctl runbook OutboxConsumerDeadLetters
  - name: OutboxConsumerDeadLetters keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_consumer_dead_letters{consumer="billing", instance="old"}'
        values: '3x15 stale'
      - series: 'outbox_consumer_dead_letters{consumer="billing", instance="new"}'
        values: '_x18 0x10'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxConsumerDeadLetters
        exp_alerts: []
  - name: OutboxConsumerUnknownTypes fires, also after its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_consumer_unknown_types{consumer="billing"}'
        values: '3x5 stale'  # the consumer stays down
    alert_rule_test:
      - eval_time: 130m
        alertname: OutboxConsumerUnknownTypes
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing}
            exp_annotations:
              summary: "consumer billing has skipped events of a type that it neither handles nor ignores"
              runbook: outboxctl runbook OutboxConsumerUnknownTypes
  - name: OutboxConsumerUnknownTypes keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_consumer_unknown_types{consumer="billing", instance="old"}'
        values: '3x15 stale'
      - series: 'outbox_consumer_unknown_types{consumer="billing", instance="new"}'
        values: '_x18 0x10'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxConsumerUnknownTypes
        exp_alerts: []
  - name: OutboxConsumerIncompatibleEvents fires, also if only a worker reports them
    interval: 1m
    input_series:
      - series: 'outbox_consumer_incompatible_events{consumer="billing", instance="receiver"}'
        values: '0x10'
      - series: 'outbox_durable_incompatible_jobs{consumer="billing", instance="worker"}'
        values: '3x10'
    alert_rule_test:
      - eval_time: 8m
        alertname: OutboxConsumerIncompatibleEvents
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing}
            exp_annotations:
              summary: "consumer billing has events that wait for a release which can read them"
              runbook: outboxctl runbook OutboxConsumerIncompatibleEvents
  - name: OutboxConsumerIncompatibleEvents keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_consumer_incompatible_events{consumer="billing"}'
        values: '3x3 0x10'  # during a rolling deployment
    alert_rule_test:
      - eval_time: 7m
        alertname: OutboxConsumerIncompatibleEvents
        exp_alerts: []
  - name: OutboxConsumerParked fires
    interval: 1m
    input_series:
      - series: 'outbox_consumer_oldest_parked_seconds{consumer="billing"}'
        values: '0+60x90'
    alert_rule_test:
      - eval_time: 50m
        alertname: OutboxConsumerParked
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing}
            exp_annotations:
              summary: "consumer billing has an event that has been parked for more than 30 minutes"
              runbook: outboxctl runbook OutboxConsumerParked
  - name: OutboxConsumerParked keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_consumer_oldest_parked_seconds{consumer="billing"}'
        values: '300x90'
    alert_rule_test:
      - eval_time: 50m
        alertname: OutboxConsumerParked
        exp_alerts: []
  - name: OutboxConsumerParked resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_consumer_oldest_parked_seconds{consumer="billing"}'
        values: '3600x10 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxConsumerParked
        exp_alerts: []
  - name: OutboxConsumerFailing fires
    interval: 1m
    input_series:
      - series: 'outbox_consumer_events_total{consumer="billing", outcome="failures"}'
        values: '0+1x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: OutboxConsumerFailing
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing}
            exp_annotations:
              summary: "handlers of consumer billing have been failing repeatedly for 15 minutes"
              runbook: outboxctl runbook OutboxConsumerFailing
  - name: OutboxConsumerFailing keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_consumer_events_total{consumer="billing", outcome="failures"}'
        values: '3x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: OutboxConsumerFailing
        exp_alerts: []
  - name: OutboxConsumerFailing resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_consumer_events_total{consumer="billing", outcome="failures"}'
        values: '0+1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxConsumerFailing
        exp_alerts: []
  - name: OutboxJobsDead fires, also after its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_durable_dead_jobs{consumer="billing"}'
        values: '3x5 stale'  # the consumer stays down
    alert_rule_test:
      - eval_time: 130m
        alertname: OutboxJobsDead
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing}
            exp_annotations:
              summary: "jobs of durable inbox billing have failed permanently: someone must decide what to do with them"
              runbook: outboxctl runbook OutboxJobsDead
  - name: OutboxJobsDead keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_durable_dead_jobs{consumer="billing", instance="old"}'
        values: '3x15 stale'
      - series: 'outbox_durable_dead_jobs{consumer="billing", instance="new"}'
        values: '_x18 0x10'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxJobsDead
        exp_alerts: []
  - name: OutboxWatchGone fires when every metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_severity{pipeline="shop"}'
        values: '0x5 _x20'
      - series: 'outbox_last_sample_timestamp_seconds{pipeline="shop"}'
        values: '0+60x5 _x20'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxWatchGone
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "no current monitoring data for pipeline shop: outboxctl watch is down or stuck, or the relay has never been scraped"
              runbook: outboxctl runbook OutboxWatchGone
  - name: OutboxWatchGone fires when the watch is stuck
    interval: 1m
    input_series:
      - series: 'outbox_severity{pipeline="shop"}'
        values: '0x30'
      - series: 'outbox_last_sample_timestamp_seconds{pipeline="shop"}'
        values: '60x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxWatchGone
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "no current monitoring data for pipeline shop: outboxctl watch is down or stuck, or the relay has never been scraped"
              runbook: outboxctl runbook OutboxWatchGone
  - name: OutboxWatchGone keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_severity{pipeline="shop"}'
        values: '2x30'
      - series: 'outbox_last_sample_timestamp_seconds{pipeline="shop"}'
        values: '0+60x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxWatchGone
        exp_alerts: []

  # Whole situations of a relay. Each case lists all alerts that fire.
  - name: nothing has ever been scraped
    interval: 1m
    input_series: []
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="OutboxWatchGone"}', value: 1}
  - name: the only relay is down for three minutes
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x5 stale _x2 1x20'
      - series: 'outbox_relay_waiting_position{pipeline="shop"}'
        values: '0x5 stale _x2 0x20'
    promql_expr_test:
      - expr: group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[25m]))
        eval_time: 25m
        exp_samples: []
  - name: the relay stays dead
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x5 stale'
      - series: 'outbox_relay_waiting_position{pipeline="shop"}'
        values: '0x5 stale'
    promql_expr_test:
      - expr: group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[3h]))
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="OutboxRelayStopped"}', value: 1}
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="OutboxRelayStopped"}', value: 1}
  - name: the relay keeps exiting at once
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1 stale _ 1 stale _ 1 stale _ 1 stale _ 1 stale _'
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="OutboxRelayStopped"}', value: 1}
  - name: a restart does not clear the alert for a stall
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x20'
      - series: 'outbox_relay_waiting_position{pipeline="shop"}'
        values: '7x10 stale 7x9'
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="OutboxRelayStopped"}', value: 1}
  - name: pruning succeeds at the third attempt
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x50'
      - series: 'outbox_relay_waiting_position{pipeline="shop"}'
        values: '0x50'
      - series: 'outbox_relay_pruning_failed{pipeline="shop"}'
        values: '1x21 0x28'
    promql_expr_test:
      - expr: group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[50m]))
        eval_time: 50m
        exp_samples: []
  - name: the relay does not know whether events arrived
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x10'
      - series: 'outbox_relay_waiting_position{pipeline="shop"}'
        values: '0x10'
      - series: 'outbox_finding{pipeline="shop", key="events_unknown"}'
        values: '1x10'
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="OutboxWarning"}', value: 1}
  - name: after a switch to the connector, the watch is missed and the relay is not
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x5 stale'
      - series: 'outbox_relay_waiting_position{pipeline="shop"}'
        values: '0x5 stale'
      - series: 'outbox_severity{pipeline="shop"}'
        values: '_x7 0x15 stale'
      - series: 'outbox_relay_publishes{pipeline="shop"}'
        values: '_x7 0x15 stale'
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="OutboxWatchGone"}', value: 1}
  - name: the watch of a relay is missed for one day
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x1450'
      - series: 'outbox_relay_waiting_position{pipeline="shop"}'
        values: '0x1450'
      - series: 'outbox_severity{pipeline="shop"}'
        values: '0x2 stale'
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="OutboxWatchGone"}', value: 1}
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1450m
        exp_samples: []
