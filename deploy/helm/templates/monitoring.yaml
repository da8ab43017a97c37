{{- if .Values.monitoring.enabled }}
{{- $labels := dict "labels" (.Values.monitoring.labels | default dict) }}
{{- $metadata := mergeOverwrite (include "cute.metadata" . | fromYaml) $labels }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cute
  {{- toYaml $metadata | nindent 2 }}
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
  {{- toYaml $metadata | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
