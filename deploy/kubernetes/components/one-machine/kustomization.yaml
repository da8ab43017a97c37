# For a trial: all nodes may run on one small machine, and are lost with it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: { name: cute }
      spec:
        template:
          spec:
            affinity: null
            containers:
              - name: node
                resources:
                  requests: { cpu: 100m, memory: 256Mi }
