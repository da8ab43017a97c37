{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cute
  {{- include "cute.metadata" . | nindent 2 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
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
          secret: { name: {{ quote .Values.certificates.secretName }}, key: ca.pem }
      authorization:
        credentials: { name: {{ quote .Values.monitoring.secretName }}, key: token }
      # A replaced pod has a new address, but stays the same instance.
      relabelings:
        - { sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: cute
  {{- include "cute.metadata" . | nindent 2 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
