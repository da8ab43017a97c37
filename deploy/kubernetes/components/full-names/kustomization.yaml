# Nodes advertise names that resolve in every namespace. Their certificates must have these names,
# as those of `manage.sh certs` do.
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
                  # A patch moves its variables to the front, and each can refer only to earlier ones.
                  - name: CUTE_ID
                  - name: POD_NAMESPACE
                  - name: CUTE_HTTP_ADVERTISE
                    value: https://$(CUTE_ID).cute-nodes.$(POD_NAMESPACE).svc:8101
