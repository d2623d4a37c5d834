# Alert rules for slot shop_outbox, if you run postgres_exporter 0.20 or later instead of `outboxctl watch`.
# These alerts cannot name a cause, and they estimate the time left from the last hour only.
# Older versions of postgres_exporter call the metrics pg_replication_slot_*.
groups:
  - name: outbox-slot-shop_outbox
    rules:
      - alert: OutboxSlotLost
        expr: pg_replication_slots_wal_status{slot_name="shop_outbox", wal_status="lost"} == 1
        labels: {severity: critical}
        annotations:
          summary: "slot {{ $labels.slot_name }} is lost: events after its position must be republished from the outbox table"
          runbook: outboxctl runbook OutboxSlotLost

      - alert: OutboxSlotMissing
        expr: (pg_up == 1) unless on (instance) pg_replication_slots_slot_is_active{slot_name="shop_outbox"}
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "slot shop_outbox does not exist on {{ $labels.instance }}"
          runbook: outboxctl runbook OutboxSlotMissing

      - alert: OutboxExporterSlotUnreserved
        expr: (pg_replication_slots_safe_wal_size_bytes{slot_name="shop_outbox"} <= 0) and on (instance, slot_name) (pg_replication_slots_wal_status{wal_status="unreserved"} == 1)
        labels: {severity: critical}
        annotations:
          summary: "slot {{ $labels.slot_name }} will be lost at the next checkpoint; it can still be saved until then"
          runbook: outboxctl runbook OutboxExporterSlotUnreserved

      - alert: OutboxSlotDiesSoon
        expr: (pg_replication_slots_safe_wal_size_bytes{slot_name="shop_outbox"} / on (instance, slot_name) clamp_min(rate(pg_replication_slots_slot_current_wal_lsn{slot_name="shop_outbox"}[1h]), 1) < 14400) and on (instance, slot_name) (delta(pg_replication_slots_safe_wal_size_bytes{slot_name="shop_outbox"}[30m]) < 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "slot {{ $labels.slot_name }} will exceed max_slot_wal_keep_size in {{ $value | humanizeDuration }}"
          runbook: outboxctl runbook OutboxSlotDiesSoon

      - alert: OutboxSlotUnused
        expr: max_over_time(pg_replication_slots_slot_is_active{slot_name="shop_outbox"}[5m]) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "nobody has used slot {{ $labels.slot_name }} for 15 minutes"
          runbook: outboxctl runbook OutboxSlotUnused

      - alert: OutboxSlotUnbounded
        expr: (pg_settings_max_slot_wal_keep_size_bytes < 0) and on (instance) pg_replication_slots_slot_is_active{slot_name="shop_outbox"}
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "max_slot_wal_keep_size is -1 on {{ $labels.instance }}: a slot that stops advancing will fill the disk"
          runbook: outboxctl runbook OutboxSlotUnbounded
