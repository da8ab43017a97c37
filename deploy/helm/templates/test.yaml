{{- $labels := dict "labels" (.Values.podLabels | default dict) -}}
apiVersion: v1
kind: Pod
metadata:
  name: cute-test
  {{- mergeOverwrite (include "cute.metadata" . | fromYaml) $labels | toYaml | nindent 2 }}
  annotations:
    helm.sh/hook: test
    # The pod remains, because `helm test --logs` reads it afterwards.
    helm.sh/hook-delete-policy: before-hook-creation
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  {{- include "cute.jobPod" . | nindent 2 }}
  containers:
    - name: test
      {{- include "cute.container" . | nindent 6 }}
      command: [sh, -ec]
      args:
        - |
          at() {
            server=https://$1.cute-nodes.{{ .Release.Namespace }}.svc:8101
            shift
            cute --server "$server" --ca /certificates/ca.pem --token-file /secrets/root-token "$@"
          }
          # DNS caches can lack a new pod for 30 s.
          retry() {
            deadline=$(( $(date +%s) + 60 ))
            until "$@"; do
              [ "$(date +%s)" -lt "$deadline" ] || exit 1
              sleep 1
            done
          }
          has_record() {
            [ "$(at "$1" read "$stream" --consistency local --format value)" = "$stream" ]
          }
          stream=helm-test-$(date +%s%N)
          retry at cute-0 stream create "$stream"
          trap 'at cute-0 stream rm "$stream" --yes' EXIT
          at cute-0 produce "$stream" --value "$stream"
          retry has_record cute-1
          echo "appended at cute-0, and read at cute-1"
      resources: {{ toJson .Values.jobResources }}
      volumeMounts:
        - { name: secrets, mountPath: /secrets, readOnly: true }
        - { name: certificates, mountPath: /certificates, readOnly: true }
  volumes:
    {{- include "cute.clientVolumes" . | nindent 4 }}
