# For pods whose primary address is IPv6.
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
            containers:
              - name: node
                env:
                  - { name: CUTE_RAFT, value: "[::]:9101" }
                  - { name: CUTE_HTTP, value: "[::]:8101" }
