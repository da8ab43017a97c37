# A hook runs before this object changes, so it reads the installed revision's values here.
# They still describe the volumes after an uninstallation.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cute-installed
  {{- include "cute.metadata" . | nindent 2 }}
  annotations: { helm.sh/resource-policy: keep }
data:
  backup.keep: {{ quote .Values.backup.keep }}
  archive.keep: {{ quote .Values.archive.keep }}
  nodes: {{ quote .Values.nodes }}
  version: {{ quote .Chart.AppVersion }}
---
{{- $hasOwnIssuer := and .Values.certManager.enabled (not .Values.certManager.issuerRef) }}
{{- /* The Job lacks what extraEnv and extraVolumes refer to, which may not exist before the upgrade. */}}
{{- $literalSettings := list }}
{{- $hasHiddenSettings := false }}
{{- range .Values.extraEnv }}
{{- if hasPrefix "CUTE_" .name }}
{{- if or .valueFrom (eq .name "CUTE_CONFIG") (contains "$(" (toString .value)) }}
{{- $hasHiddenSettings = true }}
{{- else }}
{{- $literalSettings = append $literalSettings . }}
{{- end }}
{{- end }}
{{- end }}
# A rollback renders nothing, and runs the hook that was stored with its target. So every revision
# has this Job, which compares that revision with the running cluster.
apiVersion: batch/v1
kind: Job
metadata:
  name: cute-check
  {{- include "cute.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 600
  template:
    metadata:
      {{- include "cute.podMetadata" (dict "root" . "app" "cute-check") | nindent 6 }}
    spec:
      restartPolicy: Never
      {{- include "cute.jobPod" . | nindent 6 }}
      containers:
        - name: check
          {{- include "cute.container" . | nindent 10 }}
          command:
            - python
            - -c
            - |
              {{- .Files.Get "files/check.py" | nindent 14 }}
          args:
            - --nodes={{ .Values.nodes }}
            - --namespace={{ .Release.Namespace }}
            {{- range $name, $values := pick .Values "backup" "archive" }}
            - --keep
            - {{ $name }}.keep
            - {{ quote $values.keep }}
            {{- end }}
            {{- if $hasOwnIssuer }}
            - --issuer=/issuer/tls.crt
            {{- end }}
            {{- if .Values.certManager.enabled }}
            - --cert-manager
            {{- end }}
            {{- if $hasHiddenSettings }}
            - --hidden-settings
            {{- end }}
          env:
            - { name: CUTE_ID, value: cute-0 }
            {{- include "cute.nodeVariables" . | nindent 12 }}
            {{- range $literalSettings }}
            - {{ toJson . }}
            {{- end }}
          resources: {{ toJson .Values.jobResources }}
          volumeMounts:
            - { name: installed, mountPath: /installed, readOnly: true }
            - { name: secrets, mountPath: /secrets, readOnly: true }
            - { name: certificates, mountPath: /certificates, readOnly: true }
            {{- if $hasOwnIssuer }}
            - { name: issuer, mountPath: /issuer, readOnly: true }
            {{- end }}
      # All are optional: Argo CD also runs the hook before the first installation.
      volumes:
        - name: installed
          configMap: { name: cute-installed, optional: true }
        - name: secrets
          secret:
            secretName: {{ quote .Values.rootToken.secretName }}
            optional: true
            defaultMode: 0440
            items: [{ key: root-token, path: root-token }]
        - name: certificates
          secret:
            secretName: {{ quote .Values.certificates.secretName }}
            optional: true
            defaultMode: 0440
            items:
              - { key: ca.pem, path: ca.pem }
              {{- range until (int .Values.nodes) }}
              - { key: cute-{{ . }}.pem, path: cute-{{ . }}.pem }
              {{- end }}
        {{- if $hasOwnIssuer }}
        - name: issuer
          secret:
            secretName: {{ quote .Values.certManager.caSecretName }}
            optional: true
            defaultMode: 0440
            items: [{ key: tls.crt, path: tls.crt }]
        {{- end }}
