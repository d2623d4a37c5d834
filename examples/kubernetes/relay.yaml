# The relay, for a pipeline without Kafka Connect. Run `outboxctl relay --init` once before.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-relay
spec:
  replicas: 2  # they divide the outbox, and one takes over when the other ends
  selector:
    matchLabels: {app.kubernetes.io/name: outbox-relay}
  template:
    metadata:
      labels: {app.kubernetes.io/name: outbox-relay}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9188"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: relay
          image: outbox-pipeline:0.3.0  # or any image with the package
          command: [outboxctl, relay, --listen, "0.0.0.0:9188"]
          envFrom:
            - secretRef: {name: outbox-relay}  # PGHOST, PGUSER, PGPASSWORD, and what outbox.yaml refers to
          env:
            - {name: OUTBOX_FILE, value: /etc/outbox/outbox.yaml}
          ports:
            - {name: http, containerPort: 9188}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 60
          # Fails if the relay hangs, not while it waits for a server.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Also fails while the relay has no session with PostgreSQL.
          readinessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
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
