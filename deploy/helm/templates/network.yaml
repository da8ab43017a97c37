{{- if dig "enabled" true (.Values.networkPolicy | default dict) }}
# Nodes alone reach the raft port; everybody in the cluster may ask the clients' port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cute
  {{- include "cute.metadata" . | nindent 2 }}
spec:
  podSelector: { matchLabels: { app: cute } }
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 8101 }]
    - ports: [{ port: 9101 }]
      from:
        - podSelector: { matchLabels: { app: cute } }
{{- end }}
