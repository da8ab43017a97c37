{{- if .Values.certManager.enabled }}
{{- $namespace := .Release.Namespace }}
{{- if not .Values.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: cute
  {{- include "cute.metadata" . | nindent 2 }}
spec:
  ca: { secretName: {{ quote .Values.certManager.caSecretName }} }
{{- end }}
{{- range until (int .Values.nodes) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: cute-{{ . }}
  {{- include "cute.metadata" $ | nindent 2 }}
spec:
  secretName: cute-{{ . }}-tls
  issuerRef: {{ $.Values.certManager.issuerRef | default (dict "name" "cute") | toJson }}
  commonName: cute-{{ . }}
  uris: ["cute:node:cute-{{ . }}"]
  dnsNames:
    - cute-{{ . }}.cute-nodes
    - cute-{{ . }}.cute-nodes.{{ $namespace }}.svc
    - cute
    - cute.{{ $namespace }}
    - cute.{{ $namespace }}.svc
    - cute.{{ $namespace }}.svc.{{ $.Values.certManager.clusterDomain }}
    - localhost
    {{- range $.Values.certManager.dnsNames }}
    - {{ quote . }}
    {{- end }}
  ipAddresses: [127.0.0.1, "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
{{- end }}
{{- end }}
