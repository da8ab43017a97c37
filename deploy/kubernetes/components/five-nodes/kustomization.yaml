# Five pods. Adding and removing them as members are separate steps: see deploy/kustomize.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: { name: cute }
      spec:
        replicas: 5
        template:
          spec:
            containers:
              - name: node
                env:
                  - name: CUTE_CLUSTER
                    value: cute-0=cute-0.cute-nodes:9101,cute-1=cute-1.cute-nodes:9101,cute-2=cute-2.cute-nodes:9101,cute-3=cute-3.cute-nodes:9101,cute-4=cute-4.cute-nodes:9101
