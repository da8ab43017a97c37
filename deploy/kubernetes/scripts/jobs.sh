# shellcheck shell=bash
# Jobs that run one command. They are restore.yaml, completed from the installed objects.

NOT_STARTED=3
PLACEMENT=(nodeSelector tolerations affinity.nodeAffinity)

# Each of these two prints a JSONPath template for an installed pod. The CronJob may be missing.
node_pod() {
    kubectl get statefulset cute --output "jsonpath=${1//POD/.spec.template.spec}"
}

backup_pod() {
    kubectl get cronjob cute-backup --ignore-not-found \
        --output "jsonpath=${1//POD/.spec.jobTemplate.spec.template.spec}"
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

# Print the JSONPath template $2 for the container of the Job $1.
container_of() {
    patch_job --patch '{}' --output "jsonpath=${2//CONTAINER/.spec.template.spec.containers[0]}" <<<"$1"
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

# Filter a Job: add what it lacks of the entries $1 for its pod, $2 for its container, and $3 for the
# pod's metadata. The Job's own volumes are never merged with others of the same name.
with_defaults() {
    local manifest container
    manifest=$(cat)
    container=$(container_of "$manifest" '{CONTAINER.name}') || return
    # shellcheck disable=SC2016  # a directive of kubectl
    with_entries 'volumes: [{name: backups, $patch: delete}, {name: tmp, $patch: delete}]' <<END |
apiVersion: batch/v1
kind: Job
spec: {template: {metadata: {${3:-}}, spec: {$1 containers: [{name: $container, $2}]}}}
END
        patch_job --patch "$manifest"
}

# Succeed if the namespace refuses pods that declare no resources.
requires_resources() {
    [[ $(kubectl get resourcequotas --output 'jsonpath={.items[*].spec.hard}' 2>/dev/null) =~ cpu|memory ]] &&
        [ -z "$(kubectl get limitranges --output 'jsonpath={.items[*].spec.limits[*].default}' 2>/dev/null)" ]
}

# Print the entry `resources` for the Job $1, unless it has one: that of the backups, or under a
# quota that of the nodes.
default_resources() {
    local own resources
    own=$(container_of "$1" '{CONTAINER.resources.*}') || return
    [ -z "$own" ] || return 0
    resources=$(fields backup_pod 'POD.containers[0]' resources) || return
    if [ -z "$resources" ] && requires_resources; then
        resources=$(fields node_pod 'POD.containers[0]' resources) || return
    fi
    echo "$resources"
}

# Set `base_job` to restore.yaml with the nodes' image and user, `node_placement` to the entries that
# place a node, and `node_job` to a Job with both. No Job gets the nodes' labels or anti-affinity.
load_jobs() {
    local image user pull_secrets pod container annotations
    local shipped_user='{runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001,
        seccompProfile: {type: RuntimeDefault}}'
    image=$(node_pod '{POD.containers[0].image}')
    user=$(node_pod '{POD.securityContext}')
    pull_secrets=$(node_pod '{POD.imagePullSecrets}')
    pod=$(fields node_pod POD priorityClassName runtimeClassName schedulerName)
    container=$(fields node_pod 'POD.containers[0]' imagePullPolicy)
    container+=$(default_resources "$(<restore.yaml)")
    annotations=$(fields backup_pod .spec.jobTemplate.spec.template.metadata annotations)
    base_job=$(with_field containers/0/image "\"$image\"" <restore.yaml |
        with_field imagePullSecrets "${pull_secrets:-[]}" |
        with_unedited_field securityContext "$shipped_user" "$user" |
        with_defaults "$pod" "$container" "$annotations")
    node_placement=$(fields node_pod POD "${PLACEMENT[@]}")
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
        if [ -n "$volume" ] || kubectl get pvc cute-backups &>/dev/null; then
            echo "$volume"
            return
        fi
    fi
    echo '{name: backups, emptyDir: {}}'
}

# Print a Job with the claim $1 at /var/lib/cute, the placement $2, and the backups' access to the location $3.
reading_job() {
    local volume pod container labels job=$base_job inherited=(volumeMounts)
    # Credentials in restore.yaml are never mixed with the CronJob's.
    if [ "$(container_of "$job" '{CONTAINER.env[*].name}{CONTAINER.envFrom..name}')" = cute-s3 ]; then
        inherited+=(env envFrom)
    fi
    volume=$(backups_volume "$3") &&
        pod=$(fields backup_pod POD serviceAccountName volumes hostAliases dnsConfig) &&
        container=$(fields backup_pod 'POD.containers[0]' "${inherited[@]}") &&
        labels=$(fields backup_pod .spec.jobTemplate.spec.template.metadata labels) || return
    if [[ $container == *"envFrom: "* ]]; then
        job=$(patch_job --type json --patch '[{op: remove, path: /spec/template/spec/containers/0/envFrom}]' <<<"$job")
    fi
    with_field volumes/0/persistentVolumeClaim/claimName "$1" <<<"$job" |
        with_unedited_field volumes/1 "$(claim_volume backups cute-backups)" "$volume" |
        with_defaults "$2 $pod" "$container" "$labels"
}

has_started() {
    [[ $(kubectl get pods --selector "job-name=${1#*/}" --output 'jsonpath={.items[*].status.phase}') =~ Running|Succeeded|Failed ]]
}

# Print why the Job $1 has no running pod. A pod that a quota or a policy refuses leaves only an event.
explain_delay() {
    echo "$1 has not started:"
    kubectl get events --field-selector "involvedObject.name=${1#*/},type=Warning" \
        --output 'jsonpath={range .items[*]}{.message}{"\n"}{end}' | tail -n 1 || true
    kubectl get pods --selector "job-name=${1#*/}" \
        --output 'jsonpath={range .items[*]}{.status..message}{"\n"}{end}' || true
}

# Run the Job on stdin once with these arguments, print its log, and delete it.
run_job() {
    run_job_if_started_in "" "$@"
}

# The same, but delete the Job and return NOT_STARTED if it has not started after $1 seconds.
run_job_if_started_in() {
    local limit=$1 arguments job conditions began=$SECONDS is_start_checked=false
    shift
    arguments=$(printf '%s\n' "$@" | sed 's/[\\"]/\\&/g; s/.*/"&"/' | paste -s -d , -)
    job=$(with_field containers/0/args "[$arguments]" |
        patch_job --patch 'spec: {backoffLimit: 0}' |
        kubectl label --local --overwrite --filename - --output json app=cute-job |
        kubectl create --filename - --output name) || exit 1
    echo "waiting for $job; if it does not start, see \`kubectl describe job ${job#*/}\`" >&2
    while true; do
        conditions=$(kubectl get "$job" --output 'jsonpath={.status.conditions[*].type}') || exit 1
        case $conditions in *Complete* | *Failed*) break ;; esac
        if ! $is_start_checked && ((SECONDS - began >= ${limit:-30})); then
            is_start_checked=true
            if ! has_started "$job"; then
                explain_delay "$job" >&2
                if [ -n "$limit" ]; then
                    kubectl delete "$job" --cascade=foreground >&2 || exit 1
                    return $NOT_STARTED
                fi
            fi
        fi
        ((SECONDS - began < ${WAIT_S:-21600})) || fail "timed out waiting for $job, which may still run"
        sleep 2
    done
    kubectl logs "$job" || exit 1
    kubectl delete "$job" --cascade=foreground >&2 || exit 1
    [[ $conditions == *Complete* ]] || fail "the command failed: $*"
}

job() {
    kubectl create job "cute-job-$RANDOM" --from cronjob/cute-backup --dry-run=client --output json |
        run_job --token-file /secrets/root-token "$@"
}

offline() {
    kubectl get pvc "data-$1" >/dev/null
    load_jobs
    data_job "data-$1" | run_job "${@:2}"
}

# Run cute with the claim $1 and the backups, and with the arguments that follow. The first pod of a
# claim decides where its volume is, so try the nodes' machines first.
run_with_backups() {
    local claim=$1 backup_placement tolerations placement=$node_placement status=0
    shift
    backup_placement=$(fields backup_pod POD "${PLACEMENT[@]}")
    if [ "$backup_placement" != "$node_placement" ]; then
        reading_job "$claim" "$placement" "$*" | run_job_if_started_in 15 "$@" || status=$?
        ((status == NOT_STARTED)) || return $status
        echo "Trying the other machines too."
        tolerations=$(node_pod '{range POD.tolerations[*]}{@},{end}')
        tolerations+=$(backup_pod '{range POD.tolerations[*]}{@},{end}')
        placement="tolerations: [$tolerations],"
    fi
    reading_job "$claim" "$placement" "$*" | run_job_if_started_in "${WAIT_S:-300}" "$@" ||
        fail "nothing was changed"
}
