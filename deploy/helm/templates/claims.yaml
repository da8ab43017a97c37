{{- $locations := dict "backups" .Values.backup }}
{{- if .Values.history.enabled }}
{{- $_ := set $locations "history" .Values.history }}
{{- end }}
{{- range $name, $location := $locations }}
{{- if not (or $location.bucket $location.claim.existingName) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: cute-{{ $name }}
  {{- include "cute.ownMetadata" $ | nindent 2 }}
    cute-keep: "true"
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  accessModes: [{{ $location.claim.accessMode }}]
  resources: { requests: { storage: {{ $location.claim.size }} } }
  {{- with $location.claim.className }}
  storageClassName: {{ quote . }}
  {{- end }}
{{- $isBoundByArchiver := and (eq $name "backups") $.Values.archive.enabled }}
{{- if not $isBoundByArchiver }}
{{- $pod := include "cute.bindingPod" (dict "root" $ "claim" (print "cute-" $name)) }}
---
# Many classes bind a claim only for its first pod, and `helm --wait`, Argo CD and Flux wait for that.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod is immutable, so a changed one needs a new name.
  name: cute-bind-{{ $name }}-{{ sha256sum $pod | trunc 8 }}
  {{- include "cute.metadata" $ | nindent 2 }}
spec:
  template:
    {{- $pod | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}

{{- define "cute.bindingPod" -}}
metadata:
  {{- include "cute.podMetadata" (dict "root" .root "app" "cute-bind") | nindent 2 }}
spec:
  restartPolicy: Never
  {{- include "cute.jobPod" .root | nindent 2 }}
  containers:
    - name: bind
      {{- include "cute.container" .root | nindent 6 }}
      command: [test]
      args: [-w, /volume]
      resources: {{ toJson .root.Values.jobResources }}
      volumeMounts:
        - { name: volume, mountPath: /volume }
  volumes:
    - name: volume
      persistentVolumeClaim: { claimName: {{ .claim }} }
{{- end }}
