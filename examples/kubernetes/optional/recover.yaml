# Optional: runs `outboxctl recover` when the replication slot is lost. Read "Recover automatically" in
# docs/reference/recovery.md first, because the job publishes all missing events without asking.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: outbox-recover
spec:
  schedule: "*/5 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0  # the next run tries again
      activeDeadlineSeconds: 18000  # a run that hangs must not keep the next one from starting
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: recover
              image: outbox-pipeline:0.3.0  # or any image with the package
              command:
                - python
                - -c
                - |
                  import json
                  import os
                  import subprocess
                  import sys

                  command = ["outboxctl", "--json", "status", "--wait", "0"]
                  result = subprocess.run(command, stdout=subprocess.PIPE, check=False)
                  if result.returncode not in (0, 4, 5):
                      print(result.stdout.decode())
                      sys.exit(result.returncode)

                  status = json.loads(result.stdout)
                  verdict, connector = status["verdict"], status["connector"] or {}
                  print(f"{verdict}: {status['cause']}", flush=True)

                  # A recovery sets the offset to 0/1 when it stops the connector.
                  was_interrupted = connector.get("offset_lsn") == "0/1"
                  if was_interrupted:
                      needs_repair = verdict in ("slot_lost", "slot_missing", "offset_behind_slot")
                  else:
                      needs_repair = verdict == "slot_lost"
                  if not needs_repair:
                      sys.exit(0)

                  if status["unreachable"]:
                      sys.exit(f"not recovering: cannot reach {status['unreachable'][0]['source']}")

                  # `recover` starts the connectors of all shards, even if somebody has stopped one.
                  is_started = connector.get("state") in ("RUNNING", "FAILED")
                  is_any_stopped = any(finding["code"] == "connector_stopped" for finding in status["findings"])
                  if not was_interrupted and (is_any_stopped or not is_started):
                      sys.exit("not recovering: a connector is paused or not running")

                  os.execvp("outboxctl", ["outboxctl", "recover"])
              envFrom:
                - secretRef: {name: outbox-recover}  # PGHOST, PGUSER, PGPASSWORD, and what outbox.yaml refers to
              env:
                - {name: OUTBOX_FILE, value: /etc/outbox/outbox.yaml}
                - {name: XDG_STATE_HOME, value: /tmp}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 1Gi}  # each missing event takes about 400 bytes
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: definition, mountPath: /etc/outbox, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: definition, configMap: {name: outbox}}
            - {name: tmp, emptyDir: {sizeLimit: 1Gi}}  # for the ids that the audit compares
