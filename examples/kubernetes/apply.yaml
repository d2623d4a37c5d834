# Creates or updates the pipeline, with a role that may create its objects. Run it after each change of the definition.
# For the relay, use the command [outboxctl, relay, --init].
apiVersion: batch/v1
kind: Job
metadata:
  name: outbox-apply
spec:
  backoffLimit: 0  # a refusal needs a person: read the pod's log
  activeDeadlineSeconds: 1800
  ttlSecondsAfterFinished: 86400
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
        - name: apply
          image: outbox-pipeline:0.3.0  # or any image with the package
          command: [outboxctl, apply]
          envFrom:
            - secretRef: {name: outbox-apply}  # PGHOST, PGUSER, PGPASSWORD, and what outbox.yaml refers to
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
