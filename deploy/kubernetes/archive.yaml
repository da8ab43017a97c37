# Continuous archiving, into the backups' volume. Enlarge that first: it gets every byte that is
# appended in the time of `--keep`. Then list this file in kustomization.yaml.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cute-archive
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector: { matchLabels: { app: cute-archive } }
  template:
    metadata:
      labels: { app: cute-archive }
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: archive
          image: cute-logger
          args: [--token-file, /secrets/root-token, backup, follow, /backups, --keep, 7d]
          envFrom:
            - secretRef: { name: cute-s3, optional: true }
          env:
            - { name: CUTE_SERVER, value: "https://cute:8101" }
            - { name: CUTE_CA, value: /secrets/ca.pem }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: backups, mountPath: /backups }
            - { name: tmp, mountPath: /tmp }
            - { name: secrets, mountPath: /secrets, readOnly: true }
      volumes:
        - name: backups
          persistentVolumeClaim: { claimName: cute-backups }
        - name: tmp
          emptyDir: {}
        - name: secrets
          secret:
            secretName: cute-secrets
            defaultMode: 0440
            items: [{ key: ca.pem, path: ca.pem }, { key: root-token, path: root-token }]
