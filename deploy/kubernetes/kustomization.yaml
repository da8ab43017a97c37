# See deploy/kustomize.md. `./manage.sh enable NAME` uncomments the lines that have NAME.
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
components:
  # - components/full-names
  # - components/separate-claims
  # - components/job-resources
  # - components/job-deadlines
  # - components/one-machine
  # - components/five-nodes
  # - components/ipv6
  # - components/monitoring
  # - components/cert-manager
images:
  - name: cute-logger
    newTag: latest
  # - { name: cute-logger, newTag: 0.18.0 }  # version-tag
# The folder `secrets` is never committed.
secretGenerator:
  # Its name gets a hash of its content, so a new token replaces the pods, which read it at startup.
  - name: cute-secrets
    files:
      - secrets/ca.pem
      - secrets/root-token
  # Its name is fixed, so a renewal reaches the running pods. After an expiry, a rolling update
  # would never end: the first new pod refuses its peers' certificates.
  - name: cute-certificates
    options: { disableNameSuffixHash: true }
    files:
      - secrets/ca.pem
      - secrets/cute-0.pem
      - secrets/cute-0-key.pem
      - secrets/cute-1.pem
      - secrets/cute-1-key.pem
      - secrets/cute-2.pem
      - secrets/cute-2-key.pem
      # - secrets/cute-3.pem  # five-nodes
      # - secrets/cute-3-key.pem  # five-nodes
      # - secrets/cute-4.pem  # five-nodes
      # - secrets/cute-4-key.pem  # five-nodes
