#!/usr/bin/env bash
# The procedures of deploy/kubernetes.md, in kubectl's current namespace. Each stops at the first
# step that fails, and can be run again.
set -euo pipefail
cd "$(dirname "$0")"

usage="usage: manage.sh COMMAND
  certs NAMESPACE POD...         create or renew certificates in the folder secrets
  enable|disable NAME...         switch options in kustomization.yaml
  claims                         create the claims for backups and history, safe from pruning
  cute ARGUMENT...               run cute in a node's pod
  job ARGUMENT...                run cute in a Job that has the backups at /backups
  offline POD ARGUMENT...        run cute in a Job that has a stopped pod's data at /var/lib/cute
  update [OPTION...]             kubectl apply, if every node is ready and can be stopped
  restore LOCATION [OPTION...]   replace all data by a backup; options of cute backup restore"

fail() {
    echo "manage.sh: $*" >&2
    exit 1
}

statefulset() {
    kubectl get statefulset cute --output "jsonpath={$1}"
}

certs() {
    local ns=$1 pod
    local shared="cute,cute.$ns,cute.$ns.svc,cute.$ns.svc.${CLUSTER_DOMAIN:-cluster.local},localhost"
    for pod in "${@:2}"; do
        cute certs init secrets --renew --node "$pod=$pod.cute-nodes,$pod.cute-nodes.$ns.svc,$shared"
    done
}

# Apply the substitution $1 to the lines of each named option.
switch_options() {
    local name line
    for name in "${@:2}"; do
        line="[ /]$name(\\.yaml)?\$"
        grep -Eq "$line" kustomization.yaml || fail "kustomization.yaml has no option $name"
        sed -E -i.bak "\\,$line,$1" kustomization.yaml
        rm kustomization.yaml.bak
    done
}

enable_options() {
    switch_options 's/^( *)# - /\1- /' "$@"
}

disable_options() {
    switch_options 's/^( *)- /\1# - /' "$@"
}

# Print the existing claims among the objects that these arguments of `kubectl get` name.
existing_claims() {
    kubectl get "$@" --ignore-not-found --output name | sed -n '/^persistentvolumeclaim\//p'
}

# kubectl prunes only objects that have one of the two marks that are removed here.
protect_from_pruning() {
    (($#)) || return 0
    kubectl annotate --overwrite "$@" kubectl.kubernetes.io/last-applied-configuration- \
        argocd.argoproj.io/sync-options=Prune=false,Delete=false \
        kustomize.toolkit.fluxcd.io/prune=disabled >/dev/null
    kubectl label "$@" applyset.kubernetes.io/part-of- >/dev/null
}

claims() {
    local file kept claim
    kept=$(existing_claims pvc cute-backups cute-history)
    for file in backup.yaml history.yaml; do
        grep -q "^ *- $file" kustomization.yaml || continue
        grep -q cute-keep $file || continue  # a bucket needs no claim
        claim=$(existing_claims --filename $file)
        if [ -z "$claim" ]; then
            claim=$(kubectl create --filename $file --selector cute-keep --output name)
            echo "$claim created"
        fi
        kept="$kept $claim"
    done
    [ -n "$kept" ] || return 0
    # shellcheck disable=SC2086  # a list of names
    protect_from_pruning $kept
    # shellcheck disable=SC2086  # a list of names
    kubectl label --overwrite $kept cute-keep=true >/dev/null
}

# The manifests alone cannot protect a claim that was once applied: `kubectl delete` deletes it if
# they list it, and pruning does if they do not.
separate_claims() {
    local listed
    claims
    grep -q '# - components/separate-claims$' kustomization.yaml || return 0
    listed=$(existing_claims --kustomize .)
    # shellcheck disable=SC2086  # a list of names
    protect_from_pruning $listed
    enable_options separate-claims
    if listed=$(existing_claims --kustomize .) && [ -z "$listed" ]; then
        echo "enabled separate-claims in kustomization.yaml, to keep the backups when uninstalling"
    else
        disable_options separate-claims
        echo "warning: \`kubectl delete --kustomize\` can delete the backups. To allow the option" \
            "separate-claims, give each claim the label cute-keep in its file, and patch none." >&2
    fi
}

# kubectl prefers a ready pod. Those of 0.8.0 lack the variables.
cute_in_pod() {
    local stdin=  # for other commands, kubectl would consume the input of the caller's loop
    case " $* " in
    *" --value "* | *" --value="*) ;;
    *" import "* | *" produce "* | *" ship "*) stdin=--stdin ;;
    esac
    # shellcheck disable=SC2016,SC2086  # the pod expands its variables; $stdin may be empty
    kubectl exec $stdin statefulset/cute -- sh -c '
        export CUTE_SERVER=$CUTE_HTTP_ADVERTISE CUTE_CA=$CUTE_TLS_CA
        exec cute --token-file "$CUTE_ROOT_TOKEN_FILE" "$@"' sh "$@"
}

# Filter a Job: replace the field $1 of its pod by the JSON $2.
with_field() {
    kubectl patch --local --filename - --output json --type json \
        --patch "[{\"op\": \"replace\", \"path\": \"/spec/template/spec/$1\", \"value\": $2}]"
}

# Run the Job on stdin once with these arguments, print its log, and delete it.
run_job() {
    local arguments job conditions deadline=$((SECONDS + ${WAIT_S:-21600}))
    arguments=$(printf '%s\n' "$@" | sed 's/[\\"]/\\&/g; s/.*/"&"/' | paste -s -d , -)
    job=$(with_field containers/0/args "[$arguments]" |
        kubectl patch --local --filename - --output json --patch '{"spec": {"backoffLimit": 0}}' |
        kubectl label --local --filename - --output json app=cute-job |
        kubectl create --filename - --output name)
    echo "waiting for $job; if it does not start, see \`kubectl describe pods\`" >&2
    while true; do
        conditions=$(kubectl get "$job" --output 'jsonpath={.status.conditions[*].type}')
        case $conditions in *Complete* | *Failed*) break ;; esac
        ((SECONDS < deadline)) || fail "timed out waiting for $job, which may still run"
        sleep 2
    done
    kubectl logs "$job"
    kubectl delete "$job" --cascade=foreground >&2
    [[ $conditions == *Complete* ]] || fail "the command failed: $*"
}

job() {
    kubectl create job "cute-job-$RANDOM" --from cronjob/cute-backup --dry-run=client --output json |
        run_job --token-file /secrets/root-token "$@"
}

is_safe_to_update() {
    local replicas ready number
    replicas=$(statefulset .spec.replicas)
    ready=$(statefulset .status.readyReplicas)
    echo "${ready:-0} of $replicas pods are ready"
    [ "${ready:-0}" = "$replicas" ] || return
    for ((number = 0; number < replicas; number++)); do
        cute_in_pod cluster can-stop "cute-$number" || return
    done
}

update() {
    local deadline=$((SECONDS + ${WAIT_S:-120}))
    until is_safe_to_update; do
        ((SECONDS < deadline)) || fail "nothing was applied, because a node is down or cannot be stopped"
        sleep 5
    done
    [[ $* == *--dry-run* ]] || separate_claims
    kubectl apply --kustomize . "$@"
    kubectl rollout status statefulset/cute --timeout 30m
}

# Print the Job of restore.yaml, with the claim $1 at /var/lib/cute.
restore_job() {
    local image pull_secrets
    image=$(statefulset '.spec.template.spec.containers[0].image')
    pull_secrets=$(statefulset .spec.template.spec.imagePullSecrets)
    with_field imagePullSecrets "${pull_secrets:-[]}" <restore.yaml |
        with_field volumes/0/persistentVolumeClaim/claimName "\"$1\"" |
        with_field containers/0/image "\"$image\""
}

offline() {
    kubectl get pvc "data-$1" >/dev/null
    restore_job "data-$1" | with_field volumes/1 '{"name": "backups", "emptyDir": {}}' |
        run_job "${@:2}"
}

# Create a claim like those of the nodes, with the metadata $1, and print its name.
create_data_claim() {
    kubectl create --filename - --output 'jsonpath={.metadata.name}' <<END
apiVersion: v1
kind: PersistentVolumeClaim
metadata: $1
spec: $(statefulset '.spec.volumeClaimTemplates[0].spec')
END
}

# Copy the data folder in the claim $1 to the claim $2. Its format file comes last, so that a node
# refuses a partial copy.
copy_data() {
    local script=(
        'find /restored/* -prune ! -name format ! -name lost+found -exec cp -a -t /var/lib/cute {} +;'
        'sync -f /var/lib/cute;'
        'cp -a /restored/format /var/lib/cute;'
        'sync -f /var/lib/cute'
    )
    restore_job "$2" | with_field volumes/1/persistentVolumeClaim/claimName "\"$1\"" |
        with_field containers/0/volumeMounts/1/mountPath '"/restored"' |
        with_field containers/0/command '["sh", "-ec"]' | run_job "${script[*]}"
}

# Enlarging a claim does not change the template from which its replacement is made.
warn_of_resized_claims() {
    local field=spec.resources.requests.storage new sizes size
    new=$(statefulset ".spec.volumeClaimTemplates[0].$field")
    sizes=$(kubectl get pvc --selector app=cute --output "jsonpath={.items[*].$field}")
    for size in $sizes; do
        if [ "$size" != "$new" ]; then
            echo "warning: a volume of $size will be replaced by one of $new." \
                "To keep its size, see \"Restore everything\" in deploy/kubernetes.md." >&2
        fi
    done
}

restore() {
    local members replicas spare claim claims answer deleted_at
    # With these options the command would succeed without reading the backup.
    case " $* " in *" -h "* | *" --help "*) fail "$usage" ;; esac
    members=$(statefulset '.spec.template.spec.containers[0].env[?(@.name=="CUTE_CLUSTER")].value')
    replicas=$(tr , '\n' <<<"$members" | grep -c .)

    # The backup is read only once, so no later change to its location can affect the result.
    echo "Verifying the backup by restoring it into a spare volume. The cluster is not changed."
    spare=$(create_data_claim '{ generateName: cute-restored-, labels: { app: cute-restored } }')
    # shellcheck disable=SC2064  # the local variable is gone at the exit
    trap "kubectl delete pvc $spare --wait=false" EXIT
    restore_job "$spare" |
        run_job backup restore "$@" --data /var/lib/cute --id cute-0 --cluster "$members"
    echo "The backup is verified. This script starts the nodes itself."
    warn_of_resized_claims
    echo "This is the namespace $(statefulset .metadata.namespace)" \
        "of the context $(kubectl config current-context)."
    echo "Delete all nodes' volumes, and restore the state above? Type yes:"
    read -r answer || true
    [ "$answer" = yes ] || fail "nothing was changed"
    deleted_at=$(kubectl get pvc "$spare" --output 'jsonpath={.metadata.deletionTimestamp}')
    [ -z "$deleted_at" ] || fail "nothing was changed, because $spare is being deleted"
    trap - EXIT

    # No old volume may remain once the new cluster exists. A claim outlasts the pods that use it.
    kubectl delete jobs --selector app=cute-job --cascade=foreground
    kubectl scale statefulset cute --replicas 0
    claims=$(kubectl get pvc --output name | sed -n '/\/data-cute-[0-9][0-9]*$/p')
    # shellcheck disable=SC2086  # a list of names
    [ -z "$claims" ] || kubectl delete $claims
    claim=$(create_data_claim '{ name: data-cute-0, labels: { app: cute } }')
    copy_data "$spare" "$claim"
    kubectl delete pvc --selector app=cute-restored --wait=false
    kubectl scale statefulset cute --replicas "$replicas"
    kubectl rollout status statefulset/cute --timeout "${WAIT_S:-21600}s"
    local deadline=$((SECONDS + ${WAIT_S:-21600}))
    until cute_in_pod cluster can-stop cute-0; do
        ((SECONDS < deadline)) || fail "the backup is restored, but the other nodes have not joined"
        sleep 2
    done
}

case ${1:-}:$# in
certs:[12] | enable:1 | disable:1 | job:1 | offline:[12] | restore:1) fail "missing arguments; $usage" ;;
enable:*) enable_options "${@:2}" ;;
disable:*) disable_options "${@:2}" ;;
cute:*) cute_in_pod "${@:2}" ;;
certs:* | claims:* | job:* | offline:* | update:* | restore:*) "$@" ;;
*) fail "$usage" ;;
esac
