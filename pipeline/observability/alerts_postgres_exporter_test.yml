# Each rule: it fires, it keeps quiet, and what happens when its metric vanishes.
# Run: promtool test rules alerts_postgres_exporter_test.yml
rule_files: [alerts_postgres_exporter.yml]
evaluation_interval: 1m
tests:
  - name: OutboxSlotLost fires
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_wal_status{instance="db:9187", slot_name="shop_outbox", slot_type="logical", wal_status="lost"}'
        values: '1x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: OutboxSlotLost
        exp_alerts:
          - exp_labels: {severity: critical, instance: db:9187, slot_name: shop_outbox, slot_type: logical, wal_status: lost}
            exp_annotations:
              summary: "slot shop_outbox is lost: events after its position must be republished from the outbox table"
              runbook: outboxctl runbook OutboxSlotLost
  - name: OutboxSlotLost keeps quiet
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_wal_status{instance="db:9187", slot_name="shop_outbox", slot_type="logical", wal_status="reserved"}'
        values: '1x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: OutboxSlotLost
        exp_alerts: []
  - name: OutboxSlotLost fires although the metrics in bytes vanish at that moment
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_wal_status{instance="db:9187", slot_name="shop_outbox", slot_type="logical", wal_status="lost"}'
        values: '0x3 1x10'
      - series: 'pg_replication_slots_safe_wal_size_bytes{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '5x3 _x10'
    alert_rule_test:
      - eval_time: 6m
        alertname: OutboxSlotLost
        exp_alerts:
          - exp_labels: {severity: critical, instance: db:9187, slot_name: shop_outbox, slot_type: logical, wal_status: lost}
            exp_annotations:
              summary: "slot shop_outbox is lost: events after its position must be republished from the outbox table"
              runbook: outboxctl runbook OutboxSlotLost
  - name: OutboxSlotMissing fires when the slot's metric vanishes
    interval: 1m
    input_series:
      - series: 'pg_up{instance="db:9187"}'
        values: '1x20'
      - series: 'pg_replication_slots_slot_is_active{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '1x5 _x15'
    alert_rule_test:
      - eval_time: 18m
        alertname: OutboxSlotMissing
        exp_alerts:
          - exp_labels: {severity: critical, instance: db:9187}
            exp_annotations:
              summary: "slot shop_outbox does not exist on db:9187"
              runbook: outboxctl runbook OutboxSlotMissing
  - name: OutboxSlotMissing keeps quiet while the slot is there
    interval: 1m
    input_series:
      - series: 'pg_up{instance="db:9187"}'
        values: '1x20'
      - series: 'pg_replication_slots_slot_is_active{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxSlotMissing
        exp_alerts: []
  - name: OutboxSlotMissing keeps quiet when the exporter is down
    interval: 1m
    input_series:
      - series: 'pg_up{instance="db:9187"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxSlotMissing
        exp_alerts: []
  - name: OutboxExporterSlotUnreserved fires
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_safe_wal_size_bytes{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '-5x10'
      - series: 'pg_replication_slots_wal_status{instance="db:9187", slot_name="shop_outbox", slot_type="logical", wal_status="unreserved"}'
        values: '1x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: OutboxExporterSlotUnreserved
        exp_alerts:
          - exp_labels: {severity: critical, instance: db:9187, slot_name: shop_outbox, slot_type: logical}
            exp_annotations:
              summary: "slot shop_outbox will be lost at the next checkpoint; it can still be saved until then"
              runbook: outboxctl runbook OutboxExporterSlotUnreserved
  - name: OutboxExporterSlotUnreserved keeps quiet
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_safe_wal_size_bytes{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '5x10'
      - series: 'pg_replication_slots_wal_status{instance="db:9187", slot_name="shop_outbox", slot_type="logical", wal_status="unreserved"}'
        values: '0x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: OutboxExporterSlotUnreserved
        exp_alerts: []
  - name: OutboxExporterSlotUnreserved keeps quiet for a slot that never reserved WAL and shows a bogus number
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_safe_wal_size_bytes{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '-900000x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: OutboxExporterSlotUnreserved
        exp_alerts: []
  - name: OutboxExporterSlotUnreserved resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_safe_wal_size_bytes{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '-5x2 _x20'
      - series: 'pg_replication_slots_wal_status{instance="db:9187", slot_name="shop_outbox", slot_type="logical", wal_status="unreserved"}'
        values: '1x2 _x20'
    alert_rule_test:
      - eval_time: 15m
        alertname: OutboxExporterSlotUnreserved
        exp_alerts: []
  - name: OutboxSlotDiesSoon fires
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_safe_wal_size_bytes{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '20000000-60000x200'
      - series: 'pg_replication_slots_slot_current_wal_lsn{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '0+60000x200'
    alert_rule_test:
      - eval_time: 190m
        alertname: OutboxSlotDiesSoon
        exp_alerts:
          - exp_labels: {severity: warning, instance: db:9187, slot_name: shop_outbox}
            exp_annotations:
              summary: "slot shop_outbox will exceed max_slot_wal_keep_size in 2h 23m 20s"
              runbook: outboxctl runbook OutboxSlotDiesSoon
  - name: OutboxSlotDiesSoon keeps quiet while there is time
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_safe_wal_size_bytes{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '20000000-60000x200'
      - series: 'pg_replication_slots_slot_current_wal_lsn{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '0+60000x200'
    alert_rule_test:
      - eval_time: 60m
        alertname: OutboxSlotDiesSoon
        exp_alerts: []
  - name: OutboxSlotDiesSoon keeps quiet while the slot moves
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_safe_wal_size_bytes{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '6000000x200'
      - series: 'pg_replication_slots_slot_current_wal_lsn{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '0+60000x200'
    alert_rule_test:
      - eval_time: 190m
        alertname: OutboxSlotDiesSoon
        exp_alerts: []
  - name: OutboxSlotDiesSoon resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_safe_wal_size_bytes{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '20000000-60000x100 _x100'
      - series: 'pg_replication_slots_slot_current_wal_lsn{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '0+60000x200'
    alert_rule_test:
      - eval_time: 190m
        alertname: OutboxSlotDiesSoon
        exp_alerts: []
  - name: OutboxSlotUnused fires
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_slot_is_active{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: OutboxSlotUnused
        exp_alerts:
          - exp_labels: {severity: warning, instance: db:9187, slot_name: shop_outbox, slot_type: logical}
            exp_annotations:
              summary: "nobody has used slot shop_outbox for 15 minutes"
              runbook: outboxctl runbook OutboxSlotUnused
  - name: OutboxSlotUnused keeps quiet through a restart
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_slot_is_active{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '1x10 0x3 1x20'
    alert_rule_test:
      - eval_time: 14m
        alertname: OutboxSlotUnused
        exp_alerts: []
  - name: OutboxSlotUnused resolves when its metric vanishes
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_slot_is_active{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '0x3 _x30'
    alert_rule_test:
      - eval_time: 25m
        alertname: OutboxSlotUnused
        exp_alerts: []
  - name: OutboxSlotUnbounded fires
    interval: 1m
    input_series:
      - series: 'pg_settings_max_slot_wal_keep_size_bytes{instance="db:9187"}'
        values: '-1x90'
      - series: 'pg_replication_slots_slot_is_active{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '1x90'
    alert_rule_test:
      - eval_time: 70m
        alertname: OutboxSlotUnbounded
        exp_alerts:
          - exp_labels: {severity: warning, instance: db:9187}
            exp_annotations:
              summary: "max_slot_wal_keep_size is -1 on db:9187: a slot that stops advancing will fill the disk"
              runbook: outboxctl runbook OutboxSlotUnbounded
  - name: OutboxSlotUnbounded keeps quiet
    interval: 1m
    input_series:
      - series: 'pg_settings_max_slot_wal_keep_size_bytes{instance="db:9187"}'
        values: '1000x90'
      - series: 'pg_replication_slots_slot_is_active{instance="db:9187", slot_name="shop_outbox", slot_type="logical"}'
        values: '1x90'
    alert_rule_test:
      - eval_time: 70m
        alertname: OutboxSlotUnbounded
        exp_alerts: []
  - name: OutboxSlotUnbounded keeps quiet without a slot
    interval: 1m
    input_series:
      - series: 'pg_settings_max_slot_wal_keep_size_bytes{instance="db:9187"}'
        values: '-1x90'
    alert_rule_test:
      - eval_time: 70m
        alertname: OutboxSlotUnbounded
        exp_alerts: []
