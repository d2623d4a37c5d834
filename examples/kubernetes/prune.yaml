# The maintenance: it creates the coming daily partitions and prunes delivered rows.
# Use a role without CREATEROLE and REPLICATION, such as shop_prune in docs/how-to/deploy/secure.md.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: outbox-prune
spec:
  schedule: "17 */6 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1  # the next run continues the work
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
            - name: prune
              image: outbox-pipeline:0.3.0  # or any image with the package
              command: [outboxctl, prune]
              envFrom:
                - secretRef: {name: outbox-prune}  # PGHOST, PGUSER, PGPASSWORD, and what outbox.yaml refers to
              env:
                - {name: OUTBOX_FILE, value: /etc/outbox/outbox.yaml}
                - {name: XDG_STATE_HOME, value: /tmp}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: definition, mountPath: /etc/outbox, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: definition, configMap: {name: outbox}}
            - {name: tmp, emptyDir: {sizeLimit: 64Mi}}
