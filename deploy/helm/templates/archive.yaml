{{- if .Values.archive.enabled }}
{{- $args := list "backup" "follow" (.Values.backup.bucket | default "/backups") "--keep" .Values.archive.keep }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cute-archive
  {{- include "cute.metadata" . | nindent 2 }}
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector: { matchLabels: { app: cute-archive } }
  template:
    {{- include "cute.commandPod" (dict "root" . "name" "archive" "args" $args "restartPolicy" "Always" "volume" "backups" "location" .Values.backup) | nindent 4 }}
{{- end }}
