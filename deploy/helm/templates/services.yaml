# For clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: cute
  {{- include "cute.metadata" . | nindent 2 }}
spec:
  selector: { app: cute }
  ports:
    - { name: clients, port: 8101 }
---
# For the nodes among themselves: each by its own name, also while it is not ready. They become ready
# only together.
apiVersion: v1
kind: Service
metadata:
  name: cute-nodes
  {{- include "cute.metadata" . | nindent 2 }}
spec:
  selector: { app: cute }
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
    - { name: clients, port: 8101 }
    - { name: raft, port: 9101 }
