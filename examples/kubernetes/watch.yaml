# The watch: it monitors the pipeline and keeps its slot moving, as the monitoring role. prune.yaml does the maintenance.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-watch
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: outbox-watch}
  template:
    metadata:
      labels: {app.kubernetes.io/name: outbox-watch}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9187"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: watch
          image: outbox-pipeline:0.3.0  # or any image with the package
          command: [outboxctl, watch, --serve, "0.0.0.0:9187", --no-maintenance]
          envFrom:
            - secretRef: {name: outbox-watch}  # PGHOST, PGUSER, PGPASSWORD, and what outbox.yaml refers to
          env:
            - {name: OUTBOX_FILE, value: /etc/outbox/outbox.yaml}
            - {name: XDG_STATE_HOME, value: /tmp}  # earlier samples, for the forecast
            - {name: OUTBOX_ALLOWED_HOSTS, value: outbox-watch}  # the names by which the port is reached
          ports:
            - {name: http, containerPort: 9187}
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 60
          # Fails if the watch has stopped sampling, not because of a bad verdict.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Fails until the watch has seen a server.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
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
---
apiVersion: v1
kind: Service
metadata:
  name: outbox-watch
spec:
  selector: {app.kubernetes.io/name: outbox-watch}
  publishNotReadyAddresses: true  # page and metrics matter most while the servers are away
  ports:
    - {name: http, port: 9187, targetPort: http}
