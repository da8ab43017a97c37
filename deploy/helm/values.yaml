# See deploy/helm.md. Objects have fixed names, so a namespace holds one release.

image:
  repository: cute-logger
  # Default: the chart's appVersion. Quote a tag that looks like a number.
  tag: ""
  # Default: that of Kubernetes.
  pullPolicy: ""
  # Such as [{ name: registry }].
  pullSecrets: []

# 3 or 5. To change it, follow "Grow to five nodes" or "Shrink to three nodes".
nodes: 3

# Each node's volume. To change it, follow "Enlarge the volumes".
storage:
  size: 20Gi
  # Default: the cluster's default class.
  className: ""

# Keys of docs/reference/node-settings.md, such as { cache_bytes: 64MiB }.
settings: {}

# For each node.
resources:
  requests: { cpu: 500m, memory: 512Mi }
  limits: { memory: 1Gi }
# For every other pod. Verifying and restoring load a node's state, so raise both limits together.
jobResources:
  requests: { cpu: 100m, memory: 384Mi }
  limits: { memory: 1Gi }

# For all objects and pods, except claims.
commonLabels: {}

# For all pods, including those of manage.sh.
nodeSelector: {}
nodeAffinity: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile: { type: RuntimeDefault }
# Leave out each of these ids that is 10001, so that the platform assigns it.
openShift: false

# For the nodes, and for all pods that read or write backups or history, including a restore's.
# The items are those of a pod's `env`, `volumes` and `volumeMounts`.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

networkPolicy:
  # Admits everybody to the nodes' port 8101, other nodes to 9101, and nobody to any other port.
  enabled: true

# For the nodes, which have the label `app: cute`.
topologySpreadConstraints: []
# For a trial: all nodes may run on one machine, and are lost with it.
oneMachine: false
# For pods whose primary address is IPv6.
ipv6: false

# The chart creates no Secret. `manage.sh secrets` creates the next three under these names.
rootToken:
  # Has the key root-token. Nodes follow its changes without a restart.
  secretName: cute-secrets
certificates:
  # Has the key ca.pem, with the CA. Without cert-manager, it also has cute-0.pem,
  # cute-0-key.pem, and so on.
  secretName: cute-certificates
certManager:
  # Let cert-manager issue and renew the nodes' certificates.
  enabled: false
  # The CA that signs them, with the keys tls.crt and tls.key.
  caSecretName: cute-ca
  # Or an issuer of your own, such as { kind: ClusterIssuer, name: internal }.
  # Before you change either, add the new CA to ca.pem. Nodes need it to start, and nothing checks
  # the CA of an issuer of your own.
  issuerRef: {}
  clusterDomain: cluster.local
  # Further host names for every node.
  dnsNames: []

# How backups, the archive and history get access to a bucket. The image supports only S3 and
# compatible servers.
bucketAccess:
  # Has the AWS_… variables. It need not exist.
  secretName: cute-s3
  # An existing service account, for a workload identity that S3 accepts.
  serviceAccountName: ""

backup:
  schedule: "0 2 * * *"
  verifySchedule: "0 4 * * 0"
  # A Job that has not ended blocks its schedule, so it is stopped after this time: two days for a
  # backup, and a week for a verification. 0 means never.
  deadlineSeconds: 172800
  verifyDeadlineSeconds: 604800
  # Pause both schedules. `manage.sh job` still works.
  suspend: false
  # In days, or `forever`. To shorten it, first run `manage.sh allow-shorter-keep`.
  keep: 30d
  # Such as s3://backups/cute. Without one, backups go to the claim.
  bucket: ""
  # Choose a class that outlives the nodes' disks. Helm never deletes the claim.
  claim:
    size: 20Gi
    className: ""
    accessMode: ReadWriteOnce
    # Use this claim instead of creating cute-backups.
    existingName: ""

# Continuous archiving to the backups' location, which gets every byte appended within `keep`.
archive:
  enabled: false
  # In days or hours. Shortening it needs the same command.
  keep: 7d

# A copy of streams to Parquet files: see docs/history.md.
history:
  enabled: false
  schedule: "17 * * * *"
  streams: "logs*"
  # Such as 7d: remove copied records of that age from the nodes.
  trimOlderThan: ""
  # As for backups.
  deadlineSeconds: 172800
  bucket: ""
  claim:
    size: 20Gi
    className: ""
    accessMode: ReadWriteOnce
    existingName: ""

# A PodMonitor and a PrometheusRule for the Prometheus Operator.
monitoring:
  enabled: false
  # Has the key token, with the role `read`.
  secretName: cute-metrics
  # The labels by which your Prometheus selects both objects.
  labels: {}
  # Alerts to leave out, such as [CuteGroupLate].
  disabledAlerts: []
