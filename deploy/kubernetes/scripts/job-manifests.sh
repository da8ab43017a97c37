# shellcheck shell=bash
# The manifests of Jobs that use a node's volume: restore.yaml, completed from the installed objects.

# Each of these two prints a JSONPath template for an installed pod. The CronJob may be missing.
node_pod() {
    kubectl get statefulset cute --output "jsonpath=${1//POD/.spec.template.spec}"
}

backup_pod() {
    $has_cronjob || return 0
    kubectl get cronjob cute-backup --output "jsonpath=${1//POD/.spec.jobTemplate.spec.template.spec}"
}

# Print the named fields below the path $2 of the pod $1, as entries of a YAML mapping in flow style.
# Missing fields are left out. A name may have one dot.
fields() {
    local name template=
    for name in "${@:3}"; do
        template+="$name: {$2.$name}{\"\\n\"}"
    done
    "$1" "$template" | sed -E '/^[^ ]*: (\{\})?$/d; s/^([a-zA-Z]+)\.(.*)/\1: {\2}/; s/$/,/' | tr '\n' ' '
}

patch_job() {
    kubectl patch --local --filename - --output json "$@"
}

# Print the JSONPath template $2 for the pod of the Job $1.
job_fields() {
    patch_job --patch '{}' --output "jsonpath=${2//POD/.spec.template.spec}" <<<"$1"
}

# Filter a Job: replace the field $1 of its pod by the value $2.
with_field() {
    patch_job --type json --patch "[{op: replace, path: /spec/template/spec/$1, value: $2}]"
}

# Filter a Job: merge the entries $1 into its pod.
with_entries() {
    patch_job --patch "spec: {template: {spec: {$1}}}"
}

# Filter a Job: replace the field $1 by $3, unless that is empty, or the field was edited from $2.
with_unedited_field() {
    local manifest path=/spec/template/spec/$1
    manifest=$(cat)
    if [ -n "$3" ] && patch_job --type json --patch "[{op: test, path: $path, value: $2}]" <<<"$manifest" &>/dev/null; then
        with_field "$1" "$3" <<<"$manifest"
    else
        echo "$manifest"
    fi
}

# Filter a Job: add what it lacks of the entries $1 for its pod, $2 for its container, $3 for the
# pod's metadata, and $4 for its own. Its volumes are never merged with others of the same name.
with_defaults() {
    local manifest container name names deletions=
    manifest=$(cat)
    container=$(job_fields "$manifest" '{POD.containers[0].name}') || return
    names=$(job_fields "$manifest" '{POD.volumes[*].name}') || return
    for name in $names; do
        deletions+="{name: $name, \$patch: delete},"
    done
    with_entries "volumes: [$deletions]" <<END |
apiVersion: batch/v1
kind: Job
metadata: {${4:-}}
spec: {template: {metadata: {${3:-}}, spec: {$1 containers: [{name: $container, $2}]}}}
END
        patch_job --patch "$manifest"
}

# Succeed if the namespace refuses pods that declare no resources.
requires_resources() {
    [[ $(kubectl get resourcequotas --output 'jsonpath={.items[*].spec.hard}' 2>/dev/null) =~ cpu|memory ]] &&
        [ -z "$(kubectl get limitranges --output 'jsonpath={.items[*].spec.limits[*].default}' 2>/dev/null)" ]
}

# Print the entry `resources` for the Job $1, unless it has one. The backups' limits may be too low
# for a restore, so they apply only if they are meant for all Jobs, or if a quota requires some.
default_resources() {
    local own mark resources
    own=$(job_fields "$1" '{POD.containers[0].resources.*}') || return
    [ -z "$own" ] || return 0
    mark=$(backup_pod '{.metadata.annotations.cute-logger/job-resources}') || return
    [ -n "$mark" ] || requires_resources || return 0
    resources=$(fields backup_pod 'POD.containers[0]' resources) || return
    if [ -z "$mark$resources" ]; then
        resources=$(fields node_pod 'POD.containers[0]' resources) || return
    fi
    echo "$resources"
}

placement_of() {
    fields "$1" POD nodeSelector tolerations affinity.nodeAffinity
}

# Set `base_job` to restore.yaml with the nodes' image and user, `node_placement` to the entries that
# place a node, and `node_job` to a Job with both. No Job gets the nodes' labels or anti-affinity.
load_jobs() {
    local image user pull_secrets pod container metadata job_labels
    local shipped_user='{runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001,
        seccompProfile: {type: RuntimeDefault}}'
    has_cronjob=true
    if ! kubectl get cronjob cute-backup >/dev/null; then
        echo "Continuing without the settings of that CronJob." >&2
        has_cronjob=false
    fi
    image=$(node_pod '{POD.containers[0].image}')
    user=$(node_pod '{POD.securityContext}')
    pull_secrets=$(node_pod '{POD.imagePullSecrets}')
    pod=$(fields node_pod POD priorityClassName runtimeClassName schedulerName)
    container=$(fields node_pod 'POD.containers[0]' imagePullPolicy)
    container+=$(default_resources "$(<restore.yaml)")
    # An AppArmor annotation names the CronJob's container.
    metadata=$(fields backup_pod .spec.jobTemplate.spec.template.metadata labels annotations |
        sed -E 's/"container\.apparmor\.[^"]*":"[^"]*",?//g')
    job_labels=$(fields backup_pod .spec.jobTemplate.metadata labels)
    base_job=$(with_field containers/0/image "\"$image\"" <restore.yaml |
        with_field imagePullSecrets "${pull_secrets:-[]}" |
        with_unedited_field securityContext "$shipped_user" "$user" |
        with_defaults "$pod" "$container" "$metadata" "$job_labels")
    node_placement=$(placement_of node_pod)
    node_job=$(with_entries 'nodeName: null, nodeSelector: null, tolerations: null, affinity: null' <<<"$base_job" |
        with_entries "$node_placement")
}

claim_volume() {
    echo "{name: $1, persistentVolumeClaim: {claimName: $2}}"
}

# Print a Job that runs where a node can, with the claim $1 at /var/lib/cute, and any claim $2 at /restored.
data_job() {
    local second='{name: backups, emptyDir: {}}'
    [ -z "${2:-}" ] || second=$(claim_volume backups "$2")
    with_field volumes/0/persistentVolumeClaim/claimName "$1" <<<"$node_job" |
        with_field volumes/1 "$second" |
        with_field containers/0/volumeMounts/1 '{name: backups, mountPath: /restored}'
}

# Print the volume for the backups at the location $1, or nothing for that of restore.yaml.
backups_volume() {
    local volume
    if [[ $1 != *://[!/]* ]]; then
        volume=$(backup_pod '{POD.volumes[?(@.name=="backups")]}') || return
        [[ $volume != *'"emptyDir"'* ]] || volume=  # the CronJob now writes to a bucket
        if [ -n "$volume" ] || kubectl get pvc cute-backups &>/dev/null; then
            echo "$volume"
            return
        fi
    fi
    echo '{name: backups, emptyDir: {}}'
}

# Print a Job with the claim $1 at /var/lib/cute, the placement $2, and the backups' access to the location $3.
reading_job() {
    local volume pod container job=$base_job inherited=(volumeMounts)
    # Credentials in restore.yaml are never mixed with the CronJob's.
    if [ "$(job_fields "$job" '{POD.containers[0].env[*].name}{POD.containers[0].envFrom..name}')" = cute-s3 ]; then
        inherited+=(env envFrom)
    fi
    volume=$(backups_volume "$3") &&
        pod=$(fields backup_pod POD serviceAccountName volumes hostAliases dnsConfig) &&
        container=$(fields backup_pod 'POD.containers[0]' "${inherited[@]}") || return
    if [[ $container == *"envFrom: "* ]]; then
        job=$(patch_job --type json --patch '[{op: remove, path: /spec/template/spec/containers/0/envFrom}]' <<<"$job")
    fi
    with_field volumes/0/persistentVolumeClaim/claimName "$1" <<<"$job" |
        with_unedited_field volumes/1 "$(claim_volume backups cute-backups)" "$volume" |
        with_defaults "$2 $pod" "$container"
}
