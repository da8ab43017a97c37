# shellcheck shell=bash
# The installed StatefulSet and its nodes.

statefulset() {
    kubectl get statefulset cute --output "jsonpath={$1}" "${@:2}"
}

# A new object has a namespace only if an option or the surrounding pod names one.
current_namespace() {
    kubectl create configmap any --dry-run=client --output 'jsonpath={.metadata.namespace}' | grep . && return
    kubectl config view --minify --output 'jsonpath={..namespace}' 2>/dev/null | grep . || echo default
}

target=()

# Give all later calls of kubectl those of these options that select a cluster or a namespace.
use_target_of() {
    while (($#)); do
        case $1 in
        -n | --namespace | --context | --kubeconfig | --cluster) target+=("$1" "${2:-}") ;;
        -n* | --namespace=* | --context=* | --kubeconfig=* | --cluster=*) target+=("$1") ;;
        esac
        shift
    done
}

kubectl() {
    command kubectl "$1" ${target[@]+"${target[@]}"} "${@:2}"
}

# Print Helm or Kustomize, or nothing if there is no StatefulSet.
installation_kind() {
    local found
    found=$(statefulset '.kind}/{.metadata.labels.app\.kubernetes\.io/managed-by' --ignore-not-found) || return
    case $found in
    */Helm) echo Helm ;;
    StatefulSet/*) echo Kustomize ;;
    esac
}

# Print the nodes' setting `cluster`, or nothing if there is no StatefulSet.
listed_members() {
    statefulset '.spec.template.spec.containers[0].env[?(@.name=="CUTE_CLUSTER")].value' --ignore-not-found
}

listed_count() {
    listed_members | tr , '\n' | grep -c .
}

data_claims() {
    kubectl get pvc --output name | sed -n '/\/data-cute-[0-9][0-9]*$/p'
}

# Run cute in the pod $1. For a StatefulSet, kubectl prefers a ready pod.
cute_in() {
    local stdin=  # for other commands, kubectl would consume the input of the caller's loop
    case " $* " in
    *" --value "* | *" --value="*) ;;
    *" import "* | *" produce "* | *" ship "*) stdin=--stdin ;;
    esac
    exec_cute "$stdin" "$@"
}

# Run cute with the options $1 of kubectl exec, in the pod $2.
# Pods of 0.8.0 lack the variables.
exec_cute() {
    # shellcheck disable=SC2016,SC2086  # the pod expands its variables; $1 has any number of options
    kubectl exec $1 "$2" -- sh -c '
        export CUTE_SERVER=$CUTE_HTTP_ADVERTISE CUTE_CA=$CUTE_TLS_CA
        exec cute --token-file "$CUTE_ROOT_TOKEN_FILE" "$@"' sh "${@:3}"
}

# Succeed if these arguments of cute name a command that can run for long, and never prompts.
is_long_command() {
    case ${1:-} in
    --server | --token-file | --ca) is_long_command "${@:3}" ;;
    --server=* | --token-file=* | --ca=*) is_long_command "${@:2}" ;;
    tail | consume | sub | subscribe | read | search | count | export | bench) ;;
    *) return 1 ;;
    esac
}

# A pod's terminal merges stderr into stdout and adds carriage returns, so nothing may be redirected.
# In the background, as under `timeout`, kubectl would be stopped when it takes over the terminal.
owns_terminal() {
    [[ -t 0 && -t 1 && -t 2 ]] && [[ $(ps -o stat= -p $$ 2>/dev/null) == *+* ]]
}

# Run the user's command. Ctrl-C reaches it only through a terminal, but with one it could prompt.
run_cute() {
    if is_long_command "$@" && owns_terminal; then
        exec_cute "--stdin --tty" statefulset/cute "$@"
    else
        cute_in statefulset/cute "$@"
    fi
}

# Print the members' ids, or nothing if no node responds. A node without a leader may be outdated.
reported_members() {
    local pod response status=
    for pod in cute-0 cute-1 cute-2; do
        response=$(cute_in $pod cluster status --json 2>/dev/null) || continue
        status=$response
        [[ $status == *'"leader": null'* ]] || break
    done
    tr '{' '\n' <<<"$status" | sed -n 's/^"id": "\([^"]*\)".*/\1/p'
}

is_safe_to_update() {
    local replicas ready number
    replicas=$(statefulset .spec.replicas) || return
    ready=$(statefulset .status.readyReplicas)
    echo "${ready:-0} of $replicas pods are ready"
    [ "${ready:-0}" = "$replicas" ] || return
    for ((number = 0; number < replicas; number++)); do
        cute_in statefulset/cute cluster can-stop "cute-$number" || return
    done
}

# This only warns, because the update may be what repairs the files.
warn_of_unusable_certificates() {
    local report
    report=$(cute_in statefulset/cute doctor 2>/dev/null) || true
    sed -n '/must not be restarted/s/^[- ]*/warning: /p' <<<"$report" >&2
}

can_update() {
    local deadline=$((SECONDS + ${WAIT_S:-120}))
    until is_safe_to_update; do
        ((SECONDS < deadline)) || fail "nothing was applied, because a node is down or cannot be stopped"
        sleep 5
    done
    warn_of_unusable_certificates
}

# Scaling makes kubectl the owner of `replicas`. Give that up, or a server-side apply, which Helm 4
# uses, could not change the number later.
scale() {
    local index path
    kubectl scale statefulset cute --replicas "$1"
    index=$(statefulset 'range .metadata.managedFields[*]}{.subresource}{"\n"}{end' --show-managed-fields |
        awk '$0 == "scale" && !found++ { print NR - 1 }')
    [ -n "$index" ] || return 0
    path=/metadata/managedFields/$index
    kubectl patch statefulset cute --type json >/dev/null \
        --patch "[{op: test, path: $path/subresource, value: scale}, {op: remove, path: $path}]" ||
        echo "warning: a server-side apply of another number of pods needs --force-conflicts" >&2
}

start() {
    local replicas
    replicas=$(listed_count) || fail "this namespace has no StatefulSet cute"
    scale "$replicas"
}
