apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cute
  {{- include "cute.metadata" . | nindent 2 }}
  annotations:
    cute-logger/storage: {{ include "cute.storage" . | quote }}
spec:
  serviceName: cute-nodes
  selector: { matchLabels: { app: cute } }
  replicas: {{ .Values.nodes }}
  # A new cluster begins when all are there; one after the other would wait for ever.
  podManagementPolicy: Parallel
  # Longer than the 30 s for which DNS caches keep a replaced pod's old address.
  minReadySeconds: 40
  template:
    metadata:
      {{- include "cute.podMetadata" (dict "root" . "app" "cute") | nindent 6 }}
    spec:
      terminationGracePeriodSeconds: 150
      {{- include "cute.pod" . | nindent 6 }}
      securityContext: {{ merge (include "cute.podSecurityContext" . | fromJson) (dict "fsGroupChangePolicy" "OnRootMismatch") | toJson }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toJson . }}
      {{- end }}
      {{- if or .Values.nodeAffinity (not .Values.oneMachine) }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
        {{- if not .Values.oneMachine }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: cute } }
        {{- end }}
      {{- end }}
      containers:
        - name: node
          {{- include "cute.container" . | nindent 10 }}
          ports:
            - { name: clients, containerPort: 8101 }
            - { name: raft, containerPort: 9101 }
          env:
            - name: CUTE_ID
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- include "cute.nodeVariables" . | nindent 12 }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          resources: {{ toJson .Values.resources }}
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
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: secrets
          secret: { secretName: {{ quote .Values.rootToken.secretName }}, defaultMode: 0440 }
        - name: certificates
          {{- if .Values.certManager.enabled }}
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ quote .Values.certificates.secretName }}
                  items: [{ key: ca.pem, path: ca.pem }]
              {{- range until (int .Values.nodes) }}
              - secret:
                  name: cute-{{ . }}-tls
                  items: [{ key: tls.crt, path: cute-{{ . }}.pem }, { key: tls.key, path: cute-{{ . }}-key.pem }]
              {{- end }}
          {{- else }}
          secret: { secretName: {{ quote .Values.certificates.secretName }}, defaultMode: 0440 }
          {{- end }}
        - name: tmp
          emptyDir: {}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    # The API server adds the first two fields, and Argo CD would report that as a difference.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ .Values.storage.size }} } }
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
