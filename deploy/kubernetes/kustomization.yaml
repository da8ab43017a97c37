# kubectl apply --kustomize deploy/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
  - nodes.yaml
  - disruption.yaml
  - network.yaml
  - backup.yaml
  - verify.yaml
  # - archive.yaml
  # - history.yaml
images:
  - name: cute-logger
    newTag: latest
# Made by the two commands of deploy/containers.md, in this folder; never committed.
secretGenerator:
  - name: cute-secrets
    files:
      - secrets/ca.pem
      - secrets/cute-0.pem
      - secrets/cute-0-key.pem
      - secrets/cute-1.pem
      - secrets/cute-1-key.pem
      - secrets/cute-2.pem
      - secrets/cute-2-key.pem
      - secrets/root-token
