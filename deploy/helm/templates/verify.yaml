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
    spec:
      backoffLimit: 0
      template:
        {{- include "cute.commandPod" (dict "root" . "name" "verify" "args" $args "restartPolicy" "Never" "volume" "backups" "location" .Values.backup) | nindent 8 }}
