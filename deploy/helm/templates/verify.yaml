{{- $args := list "backup" "verify" (.Values.backup.bucket | default "/backups") -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: cute-verify
  {{- include "cute.metadata" . | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.verifySchedule }}
  {{- if .Values.backup.suspend }}
  suspend: true
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    {{- with .Values.commonLabels }}
    metadata: { labels: {{ toJson . }} }
    {{- end }}
    spec:
      {{- /* `--reuse-values` supplies no default that the installed chart lacked. */}}
      {{- with dig "verifyDeadlineSeconds" 604800 .Values.backup }}
      activeDeadlineSeconds: {{ int64 . }}
      {{- end }}
      backoffLimit: 0
      template:
        {{- include "cute.commandPod" (dict "root" . "name" "verify" "args" $args "restartPolicy" "Never" "volume" "backups" "location" .Values.backup) | nindent 8 }}
