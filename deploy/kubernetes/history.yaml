# Every hour, a copy of the streams `logs*` to Parquet files: see docs/history.md. To free the nodes'
# disks, add `--trim-older-than, 7d`. With a bucket, no claim is needed.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: cute-history
  labels: { cute-keep: "true" }  # see components/separate-claims
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 20Gi } }
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: cute-history
spec:
  schedule: "17 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A retry would succeed after a gap, and hide it.
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: history
              image: cute-logger
              args: [--token-file, /secrets/root-token, history, copy, "logs*", /history]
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
                - { name: history, mountPath: /history }
                - { name: tmp, mountPath: /tmp }
                - { name: secrets, mountPath: /secrets, readOnly: true }
          volumes:
            - name: history
              persistentVolumeClaim: { claimName: cute-history }
            - name: tmp
              emptyDir: { sizeLimit: 1Gi }
            - name: secrets
              secret:
                secretName: cute-secrets
                defaultMode: 0440
                items: [{ key: ca.pem, path: ca.pem }, { key: root-token, path: root-token }]
