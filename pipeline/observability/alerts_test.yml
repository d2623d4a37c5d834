# Each rule: it fires, it keeps quiet, and it resolves by itself when its metric vanishes (then OutboxWatchGone
# speaks up), unless it is about events that wait for a person. Run: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: OutboxEventsAtRisk fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="slot_lost"}'
        values: '2x30'
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxEventsAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop, key: slot_lost}
            exp_annotations:
              summary: "slot_lost: events of pipeline shop are being lost or were lost"
              runbook: outboxctl runbook OutboxEventsAtRisk
  - name: OutboxEventsAtRisk fires for a relay without a watch
    interval: 1m
    input_series:
      - series: 'outbox_relay_events_missing{pipeline="shop"}'
        values: '3x30'
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxEventsAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop, key: events_missing}
            exp_annotations:
              summary: "events_missing: events of pipeline shop are being lost or were lost"
              runbook: outboxctl runbook OutboxEventsAtRisk
  - name: OutboxEventsAtRisk keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="slot_lost"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxEventsAtRisk
        exp_alerts: []
  - name: OutboxEventsAtRisk resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="slot_lost"}'
        values: '2x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxEventsAtRisk
        exp_alerts: []
  - name: OutboxEndIsNear fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="time_running_out"}'
        values: '2x30'
    alert_rule_test:
      - eval_time: 0m
        alertname: OutboxEndIsNear
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop, key: time_running_out}
            exp_annotations:
              summary: "time_running_out: pipeline shop is about to lose its slot or fill the disk; run outboxctl status to see what is retaining WAL"
              runbook: outboxctl runbook OutboxEndIsNear
  - name: OutboxEndIsNear keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="pinned_by_transaction"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxEndIsNear
        exp_alerts: []
  - name: OutboxEndIsNear resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="time_running_out"}'
        values: '2x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxEndIsNear
        exp_alerts: []
  - name: OutboxReconciliationStale fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="reconciliation_stale"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxReconciliationStale
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop}
            exp_annotations:
              summary: "recent events of pipeline shop have not been compared with Kafka, so a loss would go unnoticed"
              runbook: outboxctl runbook OutboxReconciliationStale
  - name: OutboxReconciliationStale keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="reconciliation_stale"}'
        values: '1x3 0x30'
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxReconciliationStale
        exp_alerts: []
  - name: OutboxReconciliationStale resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="reconciliation_stale"}'
        values: '1x10 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxReconciliationStale
        exp_alerts: []
  - name: OutboxEventsUnknown fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="events_unknown"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxEventsUnknown
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop}
            exp_annotations:
              summary: "it is not known whether some events of pipeline shop reached Kafka"
              runbook: outboxctl runbook OutboxEventsUnknown
  - name: OutboxEventsUnknown keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="events_unknown"}'
        values: '1x3 0x30'
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxEventsUnknown
        exp_alerts: []
  - name: OutboxEventsUnknown resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="events_unknown"}'
        values: '1x10 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxEventsUnknown
        exp_alerts: []
  - name: OutboxSlotUnreserved fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="slot_unreserved"}'
        values: '2x30'
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxSlotUnreserved
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "the slot of pipeline shop will be lost at the next checkpoint; it can still be saved until then"
              runbook: outboxctl runbook OutboxSlotUnreserved
  - name: OutboxSlotUnreserved keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="slot_unreserved"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 1m
        alertname: OutboxSlotUnreserved
        exp_alerts: []
  - name: OutboxSlotUnreserved resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="slot_unreserved"}'
        values: '2x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxSlotUnreserved
        exp_alerts: []
  - name: OutboxTimeRunsOut fires
    interval: 1m
    input_series:
      - series: 'outbox_time_left_seconds{pipeline="shop", bound="earliest"}'
        values: '1800x30'
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxTimeRunsOut
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "pipeline shop may lose its slot or fill the disk in 30m 0s"
              runbook: outboxctl runbook OutboxTimeRunsOut
  - name: OutboxTimeRunsOut keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_time_left_seconds{pipeline="shop", bound="earliest"}'
        values: '999999x30'
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxTimeRunsOut
        exp_alerts: []
  - name: OutboxTimeRunsOut resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_time_left_seconds{pipeline="shop", bound="earliest"}'
        values: '1800x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxTimeRunsOut
        exp_alerts: []
  - name: OutboxTimeRunsOutSoon fires
    interval: 1m
    input_series:
      - series: 'outbox_time_left_seconds{pipeline="shop", bound="earliest"}'
        values: '7200x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxTimeRunsOutSoon
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop}
            exp_annotations:
              summary: "pipeline shop may lose its slot or fill the disk in 2h 0m 0s"
              runbook: outboxctl runbook OutboxTimeRunsOutSoon
  - name: OutboxTimeRunsOutSoon keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_time_left_seconds{pipeline="shop", bound="earliest"}'
        values: '20000x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxTimeRunsOutSoon
        exp_alerts: []
  - name: OutboxTimeRunsOutSoon resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_time_left_seconds{pipeline="shop", bound="earliest"}'
        values: '7200x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxTimeRunsOutSoon
        exp_alerts: []
  - name: OutboxDeliveryStopped fires
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="task_failed"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxDeliveryStopped
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "pipeline shop has delivered nothing for 5 minutes; run outboxctl status to see why"
              runbook: outboxctl runbook OutboxDeliveryStopped
  - name: OutboxDeliveryStopped keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="task_failed"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxDeliveryStopped
        exp_alerts: []
  - name: OutboxDeliveryStopped resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="task_failed"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxDeliveryStopped
        exp_alerts: []
  - name: OutboxConnectorLeftStopped fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="connector_stopped"}'
        values: '1x90'
    alert_rule_test:
      - eval_time: 70m
        alertname: OutboxConnectorLeftStopped
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop, key: connector_stopped}
            exp_annotations:
              summary: "connector_stopped: the connector of pipeline shop has been paused or stopped for an hour; resume it unless that is intended"
              runbook: outboxctl runbook OutboxConnectorLeftStopped
  - name: OutboxConnectorLeftStopped keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="connector_stopped"}'
        values: '1x30 0x60'
    alert_rule_test:
      - eval_time: 70m
        alertname: OutboxConnectorLeftStopped
        exp_alerts: []
  - name: OutboxConnectorLeftStopped resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="connector_stopped"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxConnectorLeftStopped
        exp_alerts: []
  - name: OutboxDatabaseProblem fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", shard="1", key="database_problem"}'
        values: '2x30'
    alert_rule_test:
      - eval_time: 2m
        alertname: OutboxDatabaseProblem
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop, key: database_problem}
            exp_annotations:
              summary: "the database of pipeline shop has a problem that affects the application's writes or the connector; run outboxctl status for details"
              runbook: outboxctl runbook OutboxDatabaseProblem
  - name: OutboxDatabaseProblem keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", shard="1", key="database_problem"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxDatabaseProblem
        exp_alerts: []
  - name: OutboxDatabaseProblem resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", shard="1", key="database_problem"}'
        values: '2x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxDatabaseProblem
        exp_alerts: []
  - name: OutboxShardsDiffer fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", shard="1", key="shards_differ"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxShardsDiffer
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop, key: shards_differ}
            exp_annotations:
              summary: "shards_differ: the live shards of pipeline shop differ from the shards in its definition"
              runbook: outboxctl runbook OutboxShardsDiffer
  - name: OutboxShardsDiffer keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", shard="1", key="shards_differ"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxShardsDiffer
        exp_alerts: []
  - name: OutboxShardsDiffer resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", shard="1", key="shards_differ"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxShardsDiffer
        exp_alerts: []
  - name: OutboxDeliveryStopped fires for the shard that has stopped
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", shard="1", key="task_failed"}'
        values: '0x30'
      - series: 'outbox_verdict{pipeline="shop", shard="2", key="task_failed"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxDeliveryStopped
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop, shard: "2"}
            exp_annotations:
              summary: "pipeline shop has delivered nothing for 5 minutes; run outboxctl status to see why"
              runbook: outboxctl runbook OutboxDeliveryStopped
  - name: OutboxPinned fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="pinned_by_transaction"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxPinned
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop}
            exp_annotations:
              summary: "an open transaction is forcing the slot of pipeline shop to retain WAL; run outboxctl status to identify it"
              runbook: outboxctl runbook OutboxPinned
  - name: OutboxPinned keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="pinned_by_transaction"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxPinned
        exp_alerts: []
  - name: OutboxPinned resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="pinned_by_transaction"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxPinned
        exp_alerts: []
  - name: OutboxHeartbeatMissing fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="heartbeat_missing"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 40m
        alertname: OutboxHeartbeatMissing
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop}
            exp_annotations:
              summary: "pipeline shop is idle and no heartbeats advance its slot, so WAL piles up"
              runbook: outboxctl runbook OutboxHeartbeatMissing
  - name: OutboxHeartbeatMissing keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="heartbeat_missing"}'
        values: '1x20 0x40'
    alert_rule_test:
      - eval_time: 40m
        alertname: OutboxHeartbeatMissing
        exp_alerts: []
  - name: OutboxHeartbeatMissing resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="heartbeat_missing"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxHeartbeatMissing
        exp_alerts: []
  - name: OutboxGroupBehind fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="group_lagging"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxGroupBehind
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop, key: group_lagging}
            exp_annotations:
              summary: "group_lagging: a consumer group of pipeline shop is not keeping up"
              runbook: outboxctl runbook OutboxGroupBehind
  - name: OutboxGroupBehind keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="group_lagging"}'
        values: '1x5 0x25'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxGroupBehind
        exp_alerts: []
  - name: OutboxGroupBehind resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="group_lagging"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxGroupBehind
        exp_alerts: []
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
  - name: OutboxRelayStopped fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="relay_not_running"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxRelayStopped
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop, key: relay_not_running}
            exp_annotations:
              summary: "relay_not_running: events of pipeline shop are waiting for the relay; run outboxctl status to see why"
              runbook: outboxctl runbook OutboxRelayStopped
  - name: OutboxRelayStopped keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="relay_not_running"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxRelayStopped
        exp_alerts: []
  - name: OutboxRelayStopped resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="relay_not_running"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxRelayStopped
        exp_alerts: []
  - name: OutboxRelayDeadLetters fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="relay_dead_letters"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxRelayDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop}
            exp_annotations:
              summary: "events of pipeline shop could not be published; retry or discard these dead letters"
              runbook: outboxctl runbook OutboxRelayDeadLetters
  - name: OutboxRelayDeadLetters keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="relay_dead_letters"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: OutboxRelayDeadLetters
        exp_alerts: []
  - name: OutboxRelayDeadLetters resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="relay_dead_letters"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxRelayDeadLetters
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
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "a relay of pipeline shop is missing a worker, cannot read the outbox or reach the broker, or hangs"
              runbook: outboxctl runbook OutboxRelayUnhealthy
  - name: OutboxRelayUnhealthy keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x30'
      - series: 'outbox_relay_oldest_waiting_seconds{pipeline="shop"}'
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
  - name: OutboxHousekeeping fires
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="wal_unbounded"}'
        values: '1x90'
    alert_rule_test:
      - eval_time: 70m
        alertname: OutboxHousekeeping
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop, key: wal_unbounded}
            exp_annotations:
              summary: "wal_unbounded in pipeline shop"
              runbook: outboxctl runbook OutboxHousekeeping
  - name: OutboxHousekeeping keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="wal_unbounded"}'
        values: '0x90'
    alert_rule_test:
      - eval_time: 70m
        alertname: OutboxHousekeeping
        exp_alerts: []
  - name: OutboxHousekeeping resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="shop", key="wal_unbounded"}'
        values: '1x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxHousekeeping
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
  - name: OutboxWatchBlind fires
    interval: 1m
    input_series:
      - series: 'outbox_source_up{pipeline="shop", source="kafka"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxWatchBlind
        exp_alerts:
          - exp_labels: {severity: warning, pipeline: shop, source: kafka}
            exp_annotations:
              summary: "the watch of pipeline shop has been unable to query kafka for 15 minutes"
              runbook: outboxctl runbook OutboxWatchBlind
  - name: OutboxWatchBlind keeps quiet
    interval: 1m
    input_series:
      - series: 'outbox_source_up{pipeline="shop", source="kafka"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxWatchBlind
        exp_alerts: []
  - name: OutboxWatchBlind resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'outbox_source_up{pipeline="shop", source="kafka"}'
        values: '0x0 _x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: OutboxWatchBlind
        exp_alerts: []
  - name: OutboxDeliveryStopped does not begin anew when the cause gets a better name
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="kafka_not_acking"}'
        values: '1x4 0x20'
      - series: 'outbox_verdict{pipeline="shop", key="kafka_unreachable"}'
        values: '0x4 1x20'
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxDeliveryStopped
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "pipeline shop has delivered nothing for 5 minutes; run outboxctl status to see why"
              runbook: outboxctl runbook OutboxDeliveryStopped
  - name: OutboxDeliveryStopped keeps quiet if only the watch cannot reach Kafka
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="kafka_unreachable"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="kafka_unreachable"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="connector_down"}'
        values: '0x30'
      - series: 'outbox_finding{pipeline="shop", key="kafka_not_acking"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 7m
        alertname: OutboxDeliveryStopped
        exp_alerts: []
  - name: OutboxDeliveryStopped fires if Kafka cannot be reached and the slot has no reader
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="kafka_unreachable"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="kafka_unreachable"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="connector_down"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="kafka_not_acking"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 7m
        alertname: OutboxDeliveryStopped
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "pipeline shop has delivered nothing for 5 minutes; run outboxctl status to see why"
              runbook: outboxctl runbook OutboxDeliveryStopped
  - name: OutboxDeliveryStopped keeps quiet if PostgreSQL rejects the watch's password
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="postgres_unreachable"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="postgres_unreachable"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 7m
        alertname: OutboxDeliveryStopped
        exp_alerts: []
  - name: OutboxDeliveryStopped fires if PostgreSQL is down
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="postgres_unreachable"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="postgres_unreachable"}'
        values: '1 1 2x28'
    alert_rule_test:
      - eval_time: 7m
        alertname: OutboxDeliveryStopped
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "pipeline shop has delivered nothing for 5 minutes; run outboxctl status to see why"
              runbook: outboxctl runbook OutboxDeliveryStopped
  - name: OutboxDeliveryStopped keeps quiet for a slot that was created without failover
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="failover_not_ready"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="failover_not_ready"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 7m
        alertname: OutboxDeliveryStopped
        exp_alerts: []
  - name: OutboxDeliveryStopped fires if the slot waits for a standby
    interval: 1m
    input_series:
      - series: 'outbox_verdict{pipeline="shop", key="failover_not_ready"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="failover_not_ready"}'
        values: '1x30'
      - series: 'outbox_finding{pipeline="shop", key="kafka_not_acking"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 7m
        alertname: OutboxDeliveryStopped
        exp_alerts:
          - exp_labels: {severity: critical, pipeline: shop}
            exp_annotations:
              summary: "pipeline shop has delivered nothing for 5 minutes; run outboxctl status to see why"
              runbook: outboxctl runbook OutboxDeliveryStopped
  - name: OutboxEventsAtRisk leaves other pipelines alone
    interval: 1m
    input_series:
      - series: 'outbox_finding{pipeline="other", key="slot_lost"}'
        values: '2x30'
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxEventsAtRisk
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
      - series: 'outbox_relay_oldest_waiting_seconds{pipeline="shop"}'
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
      - series: 'outbox_relay_oldest_waiting_seconds{pipeline="shop"}'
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
          - {labels: '{alertname="OutboxRelayUnhealthy"}', value: 1}
  - name: a restart does not clear the alert for a stall
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x20'
      - series: 'outbox_relay_oldest_waiting_seconds{pipeline="shop"}'
        values: '0+60x10 10+60x9'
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
      - series: 'outbox_relay_oldest_waiting_seconds{pipeline="shop"}'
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
      - series: 'outbox_relay_oldest_waiting_seconds{pipeline="shop"}'
        values: '0x10'
      - series: 'outbox_relay_events_unknown{pipeline="shop"}'
        values: '2x10'
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="OutboxEventsUnknown"}', value: 1}
  - name: after a switch to the connector, the watch is missed and the relay is not
    interval: 1m
    input_series:
      - series: 'outbox_relay_healthy{pipeline="shop"}'
        values: '1x5 stale'
      - series: 'outbox_relay_oldest_waiting_seconds{pipeline="shop"}'
        values: '0x5 stale'
      - series: 'outbox_relay_waiting_dead_letters{pipeline="shop"}'
        values: '1x5 stale'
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
      - series: 'outbox_relay_oldest_waiting_seconds{pipeline="shop"}'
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
