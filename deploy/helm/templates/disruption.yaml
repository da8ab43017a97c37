# Whoever empties a machine takes one node away at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cute
  {{- include "cute.metadata" . | nindent 2 }}
spec:
  selector: { matchLabels: { app: cute } }
  maxUnavailable: 1
