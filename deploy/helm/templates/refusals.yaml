{{- /* This file renders no object. Without a cluster, `lookup` finds nothing. */}}

{{- range list "id" "data" "cluster" "raft" "http" "http_advertise" "tls_ca" "tls_cert" "tls_key" "root_token_file" }}
{{- if hasKey ($.Values.settings | default dict) . }}
{{- fail (printf "settings.%s is set by the chart" .) }}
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
