{{/* The namespace and labels of every object. Selectors are immutable, and use none of these. */}}
{{- define "cute.ownMetadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  app.kubernetes.io/name: cute-logger
  app.kubernetes.io/instance: {{ .Release.Name | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The metadata of every object except a claim. */}}
{{- define "cute.metadata" -}}
{{ include "cute.ownMetadata" . }}
{{- with .Values.commonLabels }}
{{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The metadata of a pod's template. Takes the chart's context as `root`, and the label `app`. */}}
{{- define "cute.podMetadata" -}}
{{- $values := .root.Values -}}
labels: {{ merge (dict "app" .app) ($values.podLabels | default dict) ($values.commonLabels | default dict) | toJson }}
{{- with $values.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The security context of all pods, as JSON. */}}
{{- define "cute.podSecurityContext" -}}
{{- $context := .Values.podSecurityContext | default dict }}
{{- if .Values.openShift }}
{{- range list "runAsUser" "runAsGroup" "fsGroup" }}
{{- if has (toJson (get $context .)) (list "10001" "null") }}
{{- $context = omit $context . }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $context }}
{{- end }}

{{/* A value as a string. `toString` would print a large number with an exponent. */}}
{{- define "cute.string" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{/* The immutable values of the nodes' volumes. */}}
{{- define "cute.storage" -}}
size={{ .Values.storage.size }},className={{ .Values.storage.className | default "" }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "cute.pod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "cute.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The variables of a node between CUTE_ID and extraEnv. A setting may refer to earlier ones. */}}
{{- define "cute.nodeVariables" -}}
{{- $host := .Values.ipv6 | ternary "[::]" "0.0.0.0" }}
{{- $members := list }}
{{- range until (int .Values.nodes) }}
{{- $members = append $members (printf "cute-%d=cute-%d.cute-nodes:9101" . .) }}
{{- end -}}
- name: POD_NAMESPACE
  valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
- name: CUTE_CLUSTER
  value: {{ join "," $members }}
- { name: CUTE_RAFT, value: "{{ $host }}:9101" }
- { name: CUTE_HTTP, value: "{{ $host }}:8101" }
- { name: CUTE_HTTP_ADVERTISE, value: "https://$(CUTE_ID).cute-nodes.$(POD_NAMESPACE).svc:8101" }
- { name: CUTE_TLS_CA, value: /certificates/ca.pem }
- { name: CUTE_TLS_CERT, value: "/certificates/$(CUTE_ID).pem" }
- { name: CUTE_TLS_KEY, value: "/certificates/$(CUTE_ID)-key.pem" }
- { name: CUTE_ROOT_TOKEN_FILE, value: /secrets/root-token }
- { name: CUTE_WATCH_ROOT_TOKEN, value: "true" }
# For commands that run in this container.
- { name: CUTE_SERVER, value: "https://$(CUTE_ID).cute-nodes:8101" }
- { name: CUTE_CA, value: /certificates/ca.pem }
{{- range $key, $value := .Values.settings }}
{{- if not (kindIs "invalid" $value) }}
- { name: CUTE_{{ upper $key }}, value: {{ include "cute.string" $value | quote }} }
{{- end }}
{{- end }}
{{- end }}

{{/* The fields of a pod that is not a node. */}}
{{- define "cute.jobPod" -}}
{{ include "cute.pod" . }}
securityContext: {{ include "cute.podSecurityContext" . }}
affinity:
  {{- with .Values.nodeAffinity }}
  nodeAffinity: {{ toJson . }}
  {{- end }}
  {{- /* The backups' volume can be attached to one machine only, and the archiver may have it. */}}
  podAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector: { matchLabels: { app: cute-archive } }
{{- end }}

{{/* The volumes with which a client reaches the nodes. */}}
{{- define "cute.clientVolumes" -}}
- name: secrets
  secret:
    secretName: {{ quote .Values.rootToken.secretName }}
    defaultMode: 0440
    items: [{ key: root-token, path: root-token }]
- name: certificates
  secret:
    secretName: {{ quote .Values.certificates.secretName }}
    defaultMode: 0440
    items: [{ key: ca.pem, path: ca.pem }]
{{- end }}

{{/*
The template of a pod that runs `cute` with a claim or a bucket. Takes a dictionary:
  root            the chart's context
  name, args      the container's name, and the arguments of `cute`
  restartPolicy
  volume          "backups" or "history"
  location        the values that have `bucket` and `claim`
*/}}
{{- define "cute.commandPod" -}}
{{- $values := .root.Values -}}
metadata:
  {{- include "cute.podMetadata" (dict "root" .root "app" (print "cute-" .name)) | nindent 2 }}
spec:
  restartPolicy: {{ .restartPolicy }}
  {{- include "cute.jobPod" .root | nindent 2 }}
  {{- with $values.bucketAccess.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  containers:
    - name: {{ .name }}
      {{- include "cute.container" .root | nindent 6 }}
      args: {{ concat (list "--token-file" "/secrets/root-token") .args | toJson }}
      envFrom:
        - secretRef: { name: {{ quote $values.bucketAccess.secretName }}, optional: true }
      env:
        - { name: CUTE_SERVER, value: "https://cute:8101" }
        - { name: CUTE_CA, value: /certificates/ca.pem }
        {{- range $values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
      resources: {{ toJson $values.jobResources }}
      volumeMounts:
        {{- if not .location.bucket }}
        - { name: {{ .volume }}, mountPath: /{{ .volume }} }
        {{- end }}
        - { name: tmp, mountPath: /tmp }
        - { name: secrets, mountPath: /secrets, readOnly: true }
        - { name: certificates, mountPath: /certificates, readOnly: true }
        {{- range $values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    {{- if not .location.bucket }}
    - name: {{ .volume }}
      persistentVolumeClaim:
        claimName: {{ .location.claim.existingName | default (print "cute-" .volume) | quote }}
    {{- end }}
    - name: tmp
      emptyDir: {{ eq .volume "history" | ternary "{ sizeLimit: 1Gi }" "{}" }}
    {{- include "cute.clientVolumes" .root | nindent 4 }}
    {{- range $values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
