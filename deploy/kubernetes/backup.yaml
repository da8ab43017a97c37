# Every night, into a volume of its own. Give it a storage class that outlives the nodes' disks, or
# use a bucket: see deploy/kubernetes.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: cute-backups
  labels: { cute-keep: "true" }  # see components/separate-claims
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 20Gi } }
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: cute-backup
spec:
  schedule: "0 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          # The volume can be attached to one machine only, and the archiver may have it.
          affinity:
            podAffinity:
              preferredDuringSchedulingIgnoredDuringExecution:
                - weight: 100
                  podAffinityTerm:
                    topologyKey: kubernetes.io/hostname
                    labelSelector: { matchLabels: { app: cute-archive } }
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              image: cute-logger
              args: [--token-file, /secrets/root-token, backup, create, /backups, --keep, 30d]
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
