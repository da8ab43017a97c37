# Requests and a memory limit for every pod other than the nodes. A namespace with a quota refuses
# pods without them. Verifying and restoring load a node's state, so raise this limit with the nodes'.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: CronJob, name: cute-(backup|verify|history) }
    patch: |
      - op: add
        path: /spec/jobTemplate/spec/template/spec/containers/0/resources
        value:
          requests: { cpu: 100m, memory: 384Mi }
          limits: { memory: 1Gi }
  - target: { kind: Deployment, name: cute-archive }
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/resources
        value:
          requests: { cpu: 100m, memory: 384Mi }
          limits: { memory: 1Gi }
  # The Jobs of `manage.sh restore` and `offline` then get this CronJob's resources too.
  - target: { kind: CronJob, name: cute-backup }
    patch: |
      apiVersion: batch/v1
      kind: CronJob
      metadata:
        name: cute-backup
        annotations: { cute-logger/job-resources: "true" }
