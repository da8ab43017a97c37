{{- $args := list "backup" "create" (.Values.backup.bucket | default "/backups") "--keep" .Values.backup.keep -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: cute-backup
  {{- include "cute.metadata" . | nindent 2 }}
  # The Jobs of `manage.sh restore` and `offline` get this CronJob's resources.
  annotations: { cute-logger/job-resources: "true" }
spec:
  schedule: {{ quote .Values.backup.schedule }}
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
      {{- with dig "deadlineSeconds" 172800 .Values.backup }}
      activeDeadlineSeconds: {{ int64 . }}
      {{- end }}
      backoffLimit: 2
      template:
        {{- include "cute.commandPod" (dict "root" . "name" "backup" "args" $args "restartPolicy" "Never" "volume" "backups" "location" .Values.backup) | nindent 8 }}
