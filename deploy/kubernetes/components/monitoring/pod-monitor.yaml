apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cute
spec:
  selector: { matchLabels: { app: cute } }
  jobLabel: app  # the alerts select job="cute"
  podMetricsEndpoints:
    - port: clients
      scheme: https
      interval: 15s
      tlsConfig:
        serverName: cute  # Prometheus connects by address
        ca:
          secret: { name: cute-certificates, key: ca.pem }
      authorization:
        credentials: { name: cute-metrics, key: token }
      # A replaced pod has a new address, but stays the same instance.
      relabelings:
        - { sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
