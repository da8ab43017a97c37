# Restores a backup as the data of cute-0. Do not apply this file: with their old volumes, the other
# pods would remain a second cluster. `./manage.sh restore` runs it on a spare volume, with the
# nodes' image and members, and copies the result to cute-0 once the old volumes are gone.
# It takes placement, resources and access to the backups from the installed objects, unless you set
# them here. Keep the names and the order of the first two volumes and mounts.
apiVersion: batch/v1
kind: Job
metadata:
  generateName: cute-restore-
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      # The backups' volume can be attached to one machine only, and the archiver may have it.
      affinity:
        podAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app: cute-archive } }
      imagePullSecrets: []
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: restore
          image: cute-logger
          command: [cute]
          args: [backup, restore, /backups, --data, /var/lib/cute, --id, cute-0, --cluster,
            "cute-0=cute-0.cute-nodes:9101,cute-1=cute-1.cute-nodes:9101,cute-2=cute-2.cute-nodes:9101"]
          envFrom:
            - secretRef: { name: cute-s3, optional: true }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/cute }
            - { name: backups, mountPath: /backups }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: data
          persistentVolumeClaim: { claimName: data-cute-0 }
        - name: backups
          persistentVolumeClaim: { claimName: cute-backups }
        - name: tmp
          emptyDir: {}
