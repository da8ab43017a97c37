# For the Prometheus Operator. Needs the Secret cute-metrics: see deploy/kustomize.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - pod-monitor.yaml
  - rules.yaml
