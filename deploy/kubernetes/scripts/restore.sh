# shellcheck shell=bash
# Replacing the cluster by a backup.

# Create a claim like those of the nodes, with the metadata $1, and print its name.
create_data_claim() {
    kubectl create --filename - --output 'jsonpath={.metadata.name}' <<END
apiVersion: v1
kind: PersistentVolumeClaim
metadata: $1
spec: $(statefulset '.spec.volumeClaimTemplates[0].spec')
END
}

create_spare_claim() {
    create_data_claim '{ generateName: cute-restored-, labels: { app: cute-restored } }'
}

delete_at_exit() {
    # shellcheck disable=SC2064  # the arguments are gone at the exit
    trap "kubectl delete pvc $* --ignore-not-found --wait=false" EXIT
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
    data_job "$2" "$1" | with_field containers/0/command '["sh", "-ec"]' | run_job "${script[*]}"
}

# Enlarging a claim does not change the template from which its replacement is made.
warn_of_resized_claims() {
    local field=spec.resources.requests.storage new sizes size
    new=$(statefulset ".spec.volumeClaimTemplates[0].$field")
    sizes=$(kubectl get pvc --selector app=cute --output "jsonpath={.items[*].$field}")
    for size in $sizes; do
        if [ "$size" != "$new" ]; then
            echo "warning: a volume of $size will be replaced by one of $new." \
                "To keep its size, see \"Enlarge the volumes\"" \
                "in deploy/helm.md or deploy/kustomize.md." >&2
        fi
    done
}

restore() {
    local members spare claim claims answer deleted_at
    members=$(listed_members)
    load_jobs

    # The backup is read only once, so no later change to its location can affect the result.
    echo "Verifying the backup by restoring it into a spare volume. The cluster is not changed."
    spare=$(create_spare_claim)
    delete_at_exit "$spare"
    run_with_backups "$spare" backup restore "$@" --data /var/lib/cute --id cute-0 --cluster "$members"
    [ "${CHECK_PLACEMENT:-yes}" = no ] || check_placement "$spare"
    echo "The backup is verified. This script starts the nodes itself."
    warn_of_resized_claims
    echo "This is the namespace $(statefulset .metadata.namespace)" \
        "of the context $(kubectl config current-context)."
    echo "Delete all nodes' volumes, and restore the state above? Type yes:"
    read -r answer || true
    [ "$answer" = yes ] || fail "nothing was changed"
    deleted_at=$(claim_field "$spare" .metadata.deletionTimestamp)
    [ -z "$deleted_at" ] || fail "nothing was changed, because $spare is being deleted"
    trap - EXIT

    # No old volume may remain once the new cluster exists. A claim outlasts the pods that use it.
    kubectl delete jobs --selector app=cute-job --cascade=foreground
    scale 0
    claims=$(data_claims)
    # shellcheck disable=SC2086  # a list of names
    [ -z "$claims" ] || kubectl delete $claims
    claim=$(create_data_claim '{ name: data-cute-0, labels: { app: cute } }')
    copy_data "$spare" "$claim"
    kubectl delete pvc --selector app=cute-restored --wait=false
    # Another node must not take the machine that has this volume.
    scale 1
    { kubectl wait --for create pod/cute-0 --timeout 1m &&
        kubectl wait --for 'jsonpath={.spec.nodeName}' pod/cute-0 --timeout 5m; } ||
        echo "warning: starting the other nodes, although cute-0 may have no machine yet" >&2
    start
    kubectl rollout status statefulset/cute --timeout "${LONGEST_WAIT_S}s"
    local deadline=$((SECONDS + LONGEST_WAIT_S))
    until cute_in statefulset/cute cluster can-stop cute-0; do
        ((SECONDS < deadline)) || fail "the backup is restored, but the other nodes have not joined"
        sleep 2
    done
}
