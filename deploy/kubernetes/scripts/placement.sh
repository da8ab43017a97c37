# shellcheck shell=bash
# The proof that a restore's new volumes can be placed, before it deletes the old ones.

refuse_placement() {
    fail "nothing was changed, because $*. See \"Restore everything\" in deploy/kubernetes.md."
}

claim_field() {
    kubectl get pvc "$1" --output "jsonpath={$2}"
}

# Print a line for each volume in the class of the claim $1: its use, and its node affinity if any.
# The use is `spare` for that claim's, `free` if a node can have it once the nodes' claims are deleted,
# or else `taken`. Only a provisioner replaces a volume that has the policy Delete.
volumes_like() {
    local class size columns='{.spec.storageClassName}|{.spec.claimRef.namespace}/{.spec.claimRef.name}'
    columns+='|{.status.phase}|{.spec.persistentVolumeReclaimPolicy}|{.spec.nodeAffinity}'
    columns+='|{.metadata.annotations.pv\.kubernetes\.io/provisioned-by}|{.spec.capacity.storage}'
    size=$(claim_field "$1" .spec.resources.requests.storage) || return
    class=$(claim_field "$1" .spec.storageClassName) || return
    kubectl get pv --output "jsonpath={range .items[*]}$columns{\"\\n\"}{end}" |
        awk -F '|' -v class="$class" -v ns="$(current_namespace)" -v spare="$1" -v size="$size" '
            function bytes(quantity) {
                if (!match(quantity, /[kKMGTP]/)) return quantity + 0
                return quantity * (quantity ~ /i/ ? 1024 : 1000) ^ index("KMGTP", toupper(substr(quantity, RSTART, 1)))
            }
            $1 != class { next }
            { is_for_node = $2 ~ "^" ns "/data-cute-[0-9]+$"; use = "taken" }
            $3 == "Available" && ($2 == "/" || is_for_node) { use = "free" }
            $3 == "Bound" && is_for_node && ($4 == "Recycle" || $4 == "Delete" && $6 != "") { use = "free" }
            bytes($7) < bytes(size) { use = "taken" }
            $2 == ns "/" spare { use = "spare" }
            { print use, $5 }'
}

# Check the list $1 of `volumes_like`. A trial claim would use up one of these volumes.
check_static_volumes() {
    local needed apart free affinity
    needed=$(listed_count)
    apart=$(node_pod '{POD.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[*].topologyKey}')
    # Nodes that must run apart can use only one of a machine's volumes.
    free=$(awk -v apart="$apart" '/^free/ && !(apart && /hostname/ && seen[$0]++) { n++ } END { print n + 0 }' <<<"$1")
    ((free >= needed)) || refuse_placement "$needed nodes need new volumes, and $free would be available"
    affinity=$(sed -n 's/^spare //p' <<<"$1")
    [ -z "$affinity" ] || grep -Fxq -e "free $affinity" -e "free " <<<"$1" ||
        refuse_placement "no volume for cute-0 would be available beside the spare one"
}

# Check the list $1 of `volumes_like` for a class that places volumes without regard to their pods.
check_immediate_volumes() {
    (($(cut -d ' ' -f 2- <<<"$1" | sort -u | grep -c .) <= 1)) ||
        refuse_placement "the storage class has several zones or machines, and lacks WaitForFirstConsumer"
}

# Rehearse the copy from the spare claim $1 to a new claim, on a machine where a node can run.
check_placement() {
    local annotations volumes trial=
    annotations=$(claim_field "$1" .metadata.annotations)
    if [[ $annotations != */selected-node* ]]; then
        volumes=$(volumes_like "$1") || echo "warning: cannot check that enough volumes are available" >&2
        if [[ $annotations == */storage-provisioner* ]]; then
            check_immediate_volumes "$volumes"
        elif [ -n "$volumes" ]; then
            check_static_volumes "$volumes"
        fi
    fi
    if [[ $annotations == */storage-provisioner* || $annotations == */selected-node* ]]; then
        # A quota may have no room for this claim until the old ones are deleted.
        trial=$(create_spare_claim) || echo "Continuing with the spare volume alone."
    fi
    delete_at_exit "$1" ${trial:+"$trial"}
    data_job "$1" "$trial" | with_field containers/0/command '[test]' |
        run_job_within "${WAIT_S:-300}" "" -r /var/lib/cute/format ||
        refuse_placement "no machine of the nodes can use the restored volume together with a new one"
    [ -z "$trial" ] || kubectl delete pvc "$trial"
}
