# The dashboard of this folder's parent, read from a file.
apiVersion: 1
providers:
  - name: outbox
    type: file
    allowUiUpdates: false
    options: {path: /etc/grafana/provisioning/dashboards}
