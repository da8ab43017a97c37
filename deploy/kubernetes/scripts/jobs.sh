# shellcheck shell=bash
# Running one command in a Job.

NOT_STARTED=3
LONGEST_WAIT_S=${WAIT_S:-21600}

# Print `unplaced` or `placed` while the pod of the Job $1 has not started, and nothing after an error.
start_state() {
    local pod
    pod=$(kubectl get pods --selector "job-name=${1#*/}" \
        --output 'jsonpath={.items[*].status.phase}/{.items[*].spec.nodeName}') || return 0
    case $pod in
    */) echo unplaced ;;
    Pending/*) echo placed ;;
    *) echo started ;;
    esac
}

# Print why the Job $1 has no running pod. A pod that a quota or a policy refuses leaves only an event.
explain_delay() {
    echo "$1 has not started:"
    kubectl get events --field-selector "involvedObject.name=${1#*/},type=Warning" \
        --output 'jsonpath={range .items[*]}{.message}{"\n"}{end}' | tail -n 1 || true
    kubectl get pods --selector "job-name=${1#*/}" \
        --output 'jsonpath={range .items[*]}{.status..message}{"\n"}{end}' || true
}

# Wait for the end of the Job $1, and print its conditions. Delete it and return NOT_STARTED if its pod
# has no machine after $2 seconds, or has not started there after $3. Either limit may be empty.
wait_for_job() {
    local conditions limit began=$SECONDS elapsed state=unplaced is_explained=false
    while true; do
        conditions=$(kubectl get "$1" --output 'jsonpath={.status.conditions[*].type}') || exit 1
        case $conditions in *Complete* | *Failed*) break ;; esac
        elapsed=$((SECONDS - began))
        [ "$state" = started ] || state=$(start_state "$1")
        case $state in
        unplaced) limit=$2 ;;
        placed) limit=$3 ;;
        *) limit= ;;
        esac
        if [ -n "$limit" ] && ((elapsed >= limit || elapsed >= LONGEST_WAIT_S)); then
            explain_delay "$1" >&2
            kubectl delete "$1" --cascade=foreground >&2 || exit 1
            return $NOT_STARTED
        fi
        if [[ $state == *placed ]] && ((elapsed >= 30)) && ! $is_explained; then
            explain_delay "$1" >&2
            is_explained=true
        fi
        ((elapsed < LONGEST_WAIT_S)) || fail "timed out waiting for $1, which may still run"
        sleep 2
    done
    echo "$conditions"
}

# Run the Job on stdin once with these arguments, print its log, and delete it.
run_job() {
    run_job_within "" "" "$@"
}

# Like `run_job`, with the two limits of `wait_for_job` before the arguments.
run_job_within() {
    local limits=("$1" "$2") arguments job conditions
    shift 2
    arguments=$(printf '%s\n' "$@" | sed 's/[\\"]/\\&/g; s/.*/"&"/' | paste -s -d , -)
    job=$(with_field containers/0/args "[$arguments]" |
        patch_job --patch 'spec: {backoffLimit: 0}' |
        kubectl label --local --overwrite --filename - --output json app=cute-job |
        kubectl create --filename - --output name) || exit 1
    echo "waiting for $job; if it does not start, see \`kubectl describe job ${job#*/}\`" >&2
    conditions=$(wait_for_job "$job" "${limits[@]}") || return
    kubectl logs "$job" || exit 1
    kubectl delete "$job" --cascade=foreground >&2 || exit 1
    [[ $conditions == *Complete* ]] || fail "the command failed: $*"
}

job() {
    kubectl create job "cute-job-$RANDOM" --from cronjob/cute-backup --dry-run=client --output json |
        patch_job --patch 'spec: {activeDeadlineSeconds: null}' |
        run_job --token-file /secrets/root-token "$@"
}

offline() {
    kubectl get pvc "data-$1" >/dev/null
    load_jobs
    data_job "data-$1" | run_job "${@:2}"
}

# Run cute with the claim $1 and the backups, and with the arguments that follow. The first pod of a
# claim decides where its volume is, so try the nodes' machines first.
# shellcheck disable=SC2154  # `load_jobs` sets the variables
run_with_backups() {
    local claim=$1 own backup_placement tolerations placement limit=15 status=0
    shift
    own=$(job_fields "$base_job" '{POD.nodeName}{POD.nodeSelector}{POD.affinity.nodeAffinity}')
    backup_placement=$(placement_of backup_pod)
    tolerations=$(node_pod '{range POD.tolerations[*]}{@},{end}')
    tolerations+=$(backup_pod '{range POD.tolerations[*]}{@},{end}')
    placement="tolerations: [$tolerations],"
    if [ -n "$own" ]; then
        echo "Using the placement in restore.yaml."
    elif [ -z "$backup_placement$node_placement" ] || [ "$(installation_kind)" = Helm ]; then
        placement=$node_placement
    else
        # If the backups are written on the nodes' machines, a delay is likely to end.
        [ "$backup_placement" != "$node_placement" ] || limit=300
        reading_job "$claim" "$node_placement" "$*" | run_job_within $limit 300 "$@" || status=$?
        ((status == NOT_STARTED)) || return $status
        echo "Trying the other machines too."
    fi
    reading_job "$claim" "$placement" "$*" | run_job_within "$LONGEST_WAIT_S" "" "$@" ||
        fail "nothing was changed"
}
