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
  {{- $disabled := .Values.monitoring.disabledAlerts | default list }}
  {{- $unknown := $disabled }}
  {{- $alerts := .Files.Get "files/alerts.yaml" | fromYaml }}
  {{- range $group := $alerts.groups }}
  {{- $kept := list }}
  {{- range $group.rules }}
  {{- if has .alert $disabled }}
  {{- $unknown = without $unknown .alert }}
  {{- else }}
  {{- $kept = append $kept . }}
  {{- end }}
  {{- end }}
  {{- $_ := set $group "rules" $kept }}
  {{- end }}
  {{- if $unknown }}
  {{- fail (printf "monitoring.disabledAlerts: expected names of the chart's alerts, got %s" (join ", " $unknown)) }}
  {{- end }}
  {{- toYaml $alerts | nindent 2 }}
{{- end }}
