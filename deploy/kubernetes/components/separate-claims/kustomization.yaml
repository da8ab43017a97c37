# Leaves out the claims for backups and history, so that `kubectl delete --kustomize` cannot delete
# them. `manage.sh claims` creates them, and protects those that were applied earlier from pruning.
# `manage.sh update` does that too, and then enables this component.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: PersistentVolumeClaim, labelSelector: cute-keep }
    patch: |
      $patch: delete
      apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: { name: any }
