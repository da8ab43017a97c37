{{- if .Values.history.enabled }}
{{- $args := list "history" "copy" .Values.history.streams (.Values.history.bucket | default "/history") }}
{{- with .Values.history.trimOlderThan }}
{{- $args = concat $args (list "--trim-older-than" .) }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: cute-history
  {{- include "cute.metadata" . | nindent 2 }}
spec:
  schedule: {{ quote .Values.history.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    {{- with .Values.commonLabels }}
    metadata: { labels: {{ toJson . }} }
    {{- end }}
    spec:
      {{- /* `--reuse-values` supplies no default that the installed chart lacked. */}}
      {{- with dig "deadlineSeconds" 172800 .Values.history }}
      activeDeadlineSeconds: {{ int64 . }}
      {{- end }}
      backoffLimit: 0  # a retry would succeed after a gap, and hide it
      template:
        {{- include "cute.commandPod" (dict "root" . "name" "history" "args" $args "restartPolicy" "Never" "volume" "history" "location" .Values.history) | nindent 8 }}
{{- end }}
