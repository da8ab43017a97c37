# A Job that cannot start or end blocks its schedule. Stop it after two days, or a week for a verification.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: CronJob, name: cute-(backup|history) }
    patch: |
      - { op: add, path: /spec/jobTemplate/spec/activeDeadlineSeconds, value: 172800 }
  - target: { kind: CronJob, name: cute-verify }
    patch: |
      - { op: add, path: /spec/jobTemplate/spec/activeDeadlineSeconds, value: 604800 }
