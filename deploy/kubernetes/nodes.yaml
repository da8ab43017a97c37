apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cute
spec:
  serviceName: cute-nodes
  selector: { matchLabels: { app: cute } }
  replicas: 3
  # A new cluster begins when all are there; one after the other would wait for ever.
  podManagementPolicy: Parallel
  # An update waits while any pod is down. Kubernetes ignores this without the feature gate
  # MaxUnavailableStatefulSet, so `manage.sh update` checks first.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 1 }
  # Longer than the 30 s for which DNS caches keep a replaced pod's old address.
  minReadySeconds: 40
  template:
    metadata:
      labels: { app: cute }
    spec:
      terminationGracePeriodSeconds: 150
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: cute } }
      containers:
        - name: node
          image: cute-logger
          ports:
            - { name: clients, containerPort: 8101 }
            - { name: raft, containerPort: 9101 }
          env:
            - name: CUTE_ID
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: CUTE_CLUSTER
              value: cute-0=cute-0.cute-nodes:9101,cute-1=cute-1.cute-nodes:9101,cute-2=cute-2.cute-nodes:9101
            - { name: CUTE_RAFT, value: "0.0.0.0:9101" }
            - { name: CUTE_HTTP, value: "0.0.0.0:8101" }
            - { name: CUTE_HTTP_ADVERTISE, value: "https://$(CUTE_ID).cute-nodes:8101" }
            - { name: CUTE_TLS_CA, value: /certificates/ca.pem }
            - { name: CUTE_TLS_CERT, value: "/certificates/$(CUTE_ID).pem" }
            - { name: CUTE_TLS_KEY, value: "/certificates/$(CUTE_ID)-key.pem" }
            - { name: CUTE_ROOT_TOKEN_FILE, value: /secrets/root-token }
            # For commands that run in this container.
            - { name: CUTE_SERVER, value: "https://$(CUTE_ID).cute-nodes:8101" }
            - { name: CUTE_CA, value: /certificates/ca.pem }
          resources:
            requests: { cpu: 500m, memory: 512Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          # Alive also while it reads its log, however long that takes; ready once it has caught up.
          startupProbe:
            httpGet: { path: /livez, port: clients, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: { path: /livez, port: clients, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: clients, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 2
          # Wait until the Service has forgotten this node, and for up to 45 s until the others can do
          # without it. Many versions of Kubernetes ignore minReadySeconds for parallel pods.
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    sleep 3
                    timeout 45 sh -c '
                      until cute --token-file /secrets/root-token cluster can-stop "$CUTE_ID"; do
                        [ $? = 1 ] || break  # no leader: appends have stopped already
                        sleep 2
                      done' || true  # Kubernetes would warn of a failed hook whenever all pods stop
          volumeMounts:
            - { name: data, mountPath: /var/lib/cute }
            - { name: secrets, mountPath: /secrets, readOnly: true }
            - { name: certificates, mountPath: /certificates, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: secrets
          secret: { secretName: cute-secrets, defaultMode: 0440 }
        - name: certificates
          secret: { secretName: cute-certificates, defaultMode: 0440 }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 20Gi } }
