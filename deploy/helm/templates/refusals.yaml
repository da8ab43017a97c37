{{- /* This file renders no object. Without a cluster, `lookup` finds nothing. */}}

{{- $ownSettings := list "id" "data" "cluster" "raft" "http" "http_advertise" "tls_ca" "tls_cert" "tls_key" "root_token_file" "watch_root_token" }}
{{- range $ownSettings }}
{{- if hasKey ($.Values.settings | default dict) . }}
{{- fail (printf "settings.%s is set by the chart" .) }}
{{- end }}
{{- end }}

{{- /* Selectors and manage.sh rely on these labels. */}}
{{- if hasKey (.Values.podLabels | default dict) "app" }}
{{- fail "podLabels.app is set by the chart" }}
{{- end }}
{{- range list "app" "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/managed-by" }}
{{- if hasKey ($.Values.commonLabels | default dict) . }}
{{- fail (printf "commonLabels.%s is set by the chart" .) }}
{{- end }}
{{- end }}

{{- /* Some of these conflicts would show only in a restore. */}}
{{- $variables := list "POD_NAMESPACE" "CUTE_SERVER" "CUTE_CA" }}
{{- range concat $ownSettings (keys (.Values.settings | default dict)) }}
{{- $variables = append $variables (print "CUTE_" (upper .)) }}
{{- end }}
{{- range .Values.extraEnv }}
{{- if has .name $variables }}
{{- fail (printf "extraEnv: %s is set by the chart" .name) }}
{{- end }}
{{- end }}
{{- $volumes := list }}
{{- range .Values.extraVolumes }}
{{- if has .name (list "data" "backups" "history" "secrets" "certificates" "tmp") }}
{{- fail (printf "extraVolumes: the name %s is used by the chart" .name) }}
{{- end }}
{{- $volumes = append $volumes .name }}
{{- end }}
{{- range .Values.extraVolumeMounts }}
{{- if has (clean .mountPath) (list "/var/lib/cute" "/backups" "/history" "/secrets" "/certificates" "/tmp") }}
{{- fail (printf "extraVolumeMounts: the path %s is used by the chart" .mountPath) }}
{{- end }}
{{- if not (has .name $volumes) }}
{{- fail (printf "extraVolumeMounts: %s is not in extraVolumes" .name) }}
{{- end }}
{{- end }}

{{- /* A node would exit with such a key. `make docs` writes the list. */}}
{{- $known := regexFindAll `\S+` (.Files.Get "files/settings.txt") -1 }}
{{- range $key, $value := .Values.settings }}
{{- if not (or (kindIs "invalid" $value) (has $key $known)) }}
{{- fail (printf "settings.%s is not a node setting: see docs/reference/node-settings.md" $key) }}
{{- end }}
{{- end }}

{{- /* Kubernetes would refuse this too, but only after Helm has changed other objects. */}}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace "cute" }}
{{- $storage := include "cute.storage" . }}
{{- $installed := dig "metadata" "annotations" "cute-logger/storage" $storage $statefulSet }}
{{- if ne $installed $storage }}
{{- fail (printf "an upgrade cannot change storage from %q to %q: see \"Enlarge the volumes\" in deploy/helm.md" $installed $storage) }}
{{- end }}

{{- /* The image's tag follows the chart, so an outdated clone would downgrade the nodes. */}}
{{- $record := lookup "v1" "ConfigMap" .Release.Namespace "cute-installed" }}
{{- $version := dig "data" "version" .Chart.AppVersion $record }}
{{- if and (not .Values.image.tag) (gt ((semver $version).Compare (semver .Chart.AppVersion)) 0) }}
{{- fail (printf "this chart is for %s, but %s is installed: update the chart, or set image.tag" .Chart.AppVersion $version) }}
{{- end }}

{{- /* After an uninstallation, only the volumes show how many members there are. */}}
{{- if .Release.IsInstall }}
{{- range untilStep (int .Values.nodes) 5 1 }}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-cute-%d" .) }}
{{- fail (printf "the claim data-cute-%d would have no pod: set nodes=5, or delete the claim if its member was removed" .) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* An installation runs no hook, and its first backup would prune those that remain. */}}
{{- if .Release.IsInstall }}
{{- $changes := list }}
{{- range $name, $values := pick .Values "backup" "archive" }}
{{- $kept := dig "data" (print $name ".keep") $values.keep $record }}
{{- if ne $kept $values.keep }}
{{- $changes = append $changes (printf "%s.keep was %s" $name $kept) }}
{{- end }}
{{- end }}
{{- if $changes }}
{{- fail (printf "%s before the uninstallation: set that again, or first run `./manage.sh allow-shorter-keep`" (join " and " $changes)) }}
{{- end }}
{{- end }}
