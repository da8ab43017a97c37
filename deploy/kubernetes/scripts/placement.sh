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
# or else `taken`. A spare that a node can have after the copy is also listed as `later`, and the
# volume of each node that has a machine as `used`, whatever its class.
# Only a provisioner replaces a volume that has the policy Delete.
volumes_like() {
    local class size placed columns='{.spec.storageClassName}|{.spec.claimRef.namespace}/{.spec.claimRef.name}'
    columns+='|{.status.phase}|{.spec.persistentVolumeReclaimPolicy}|{.spec.nodeAffinity}'
    columns+='|{.metadata.annotations.pv\.kubernetes\.io/provisioned-by}|{.spec.capacity.storage}'
    size=$(claim_field "$1" .spec.resources.requests.storage) || return
    class=$(claim_field "$1" .spec.storageClassName) || return
    placed=$(kubectl get pods --selector app=cute --output 'jsonpath={.items[?(@.spec.nodeName)].metadata.name}') || placed=
    kubectl get pv --output "jsonpath={range .items[*]}$columns{\"\\n\"}{end}" |
        awk -F '|' -v class="$class" -v ns="$(current_namespace)" -v spare="$1" -v size="$size" -v placed=" $placed " '
            function bytes(quantity) {
                if (!match(quantity, /[kKMGTP]/)) return quantity + 0
                return quantity * (quantity ~ /i/ ? 1024 : 1000) ^ index("KMGTP", toupper(substr(quantity, RSTART, 1)))
            }
            { is_for_node = $2 ~ "^" ns "/data-cute-[0-9]+$"; use = "taken" }
            $3 == "Bound" && is_for_node && index(placed, " " substr($2, length(ns "/data-") + 1) " ") { print "used", $5 }
            $1 != class { next }
            { is_recycled = $4 == "Recycle" || $4 == "Delete" && $6 != "" }
            $3 == "Available" && ($2 == "/" || is_for_node) { use = "free" }
            $3 == "Bound" && is_for_node && is_recycled { use = "free" }
            bytes($7) < bytes(size) { use = "taken" }
            $2 == ns "/" spare { use = "spare" }
            use == "spare" && is_recycled { print "later", $5 }
            { print use, $5 }'
}

# Succeed if the list $1 of `volumes_like` has a free volume that can be mounted with the spare.
has_volume_beside_spare() {
    local affinity
    affinity=$(sed -n 's/^spare //p' <<<"$1")
    if [ -n "$affinity" ]; then
        grep -Fxq -e "free $affinity" -e "free " <<<"$1"
    else
        grep -q ^free <<<"$1"
    fi
}

# Filter a list of `volumes_like`: keep the volumes that can be mounted wherever one of the nodes' can.
beside_used_volumes() {
    awk '{ lines[NR] = $0; places[NR] = $2 }
        $1 == "used" { is_used[$2] = 1 }
        END { for (n = 1; n <= NR; n++) if (places[n] == "" || places[n] in is_used) print lines[n] }'
}

# Print the host names of the machines that the nodes' nodeSelector excludes.
excluded_machines() {
    local selector label
    # shellcheck disable=SC2016  # variables of the template
    selector=$(kubectl get statefulset cute --output \
        'go-template={{range $key, $value := .spec.template.spec.nodeSelector}}{{$key}}!={{$value}} {{end}}') || return
    for label in $selector; do
        kubectl get nodes --selector "$label" \
            --output 'jsonpath={range .items[*]}{.metadata.labels.kubernetes\.io/hostname} {end}' || return
    done
}

# Print how many of the volumes on stdin the nodes could use, except on the machines $1.
count_usable_volumes() {
    local apart
    apart=$(node_pod '{POD.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[*].topologyKey}')
    awk -v apart="$apart" -v excluded=" $1 " '
        !/^(free|later)/ { next }
        !match($0, /hostname[^}]*"values":\["[^"]*"\]/) || /hostname.*hostname/ { count++; next }
        { last = split(substr($0, RSTART, RLENGTH), words, "\""); machine = words[last - 1] }
        index(excluded, " " machine " ") { next }
        # Nodes that must run apart can use only one volume of each machine.
        !(apart && seen[machine]++) { count++ }
        END { print count + 0 }'
}

# Check the list $1 of `volumes_like`. A trial claim would use up one of these volumes.
check_static_volumes() {
    local needed excluded free proven
    needed=$(listed_count)
    excluded=$(excluded_machines) || excluded=
    free=$(count_usable_volumes "$excluded" <<<"$1")
    ((free >= needed)) || refuse_placement "$needed nodes need new volumes, and $free would be available"
    has_volume_beside_spare "$1" ||
        refuse_placement "no volume for cute-0 would be available beside the spare one"
    proven=$(beside_used_volumes <<<"$1" | count_usable_volumes "$excluded")
    ((proven >= needed)) || echo "warning: $((needed - proven)) of the new volumes are where no node runs now." \
        "Check that taints, affinity and free resources allow a node there." >&2
}

# Check the list $1 of `volumes_like` for a class that places volumes without regard to their pods.
check_immediate_volumes() {
    (($(grep -v ^used <<<"$1" | cut -d ' ' -f 2- | sort -u | grep -c .) <= 1)) ||
        refuse_placement "the storage class has several zones or machines, and lacks WaitForFirstConsumer"
}

# Succeed if there is room for a volume beside the spare claim $1, once the nodes' claims are deleted.
# Without the list $2 of `volumes_like`, compare the machines for which the claims were provisioned.
has_room_after_deletion() {
    local machines field='.metadata.annotations.volume\.kubernetes\.io/selected-node'
    if [ -n "$2" ]; then
        has_volume_beside_spare "$2"
    else
        machines=$(kubectl get pvc --selector app=cute --output "jsonpath={range .items[*]}{$field}{\"\\n\"}{end}")
        share_a_line "$(claim_field "$1" "$field")" "$machines"
    fi
}

# Mount the spare claim $2, and any claim $3, where a node can run. Wait $1 seconds for a machine.
try_mounting() {
    data_job "${@:2}" | with_field containers/0/command '[test]' | run_job_within "$1" "" -r /var/lib/cute/format
}

# Like `try_mounting` for the spare claim $1, but accept machines that are full until the nodes stop.
try_mounting_unless_full() {
    local report machines
    report=$(try_mounting 60 "$1" 2>&1) && return
    echo "$report" >&2
    machines=$(kubectl get pods --selector app=cute --output 'jsonpath={.items[*].spec.nodeName}')
    if [[ $report =~ Insufficient\ (cpu|memory)|Too\ many\ pods ]] && (($(wc -w <<<"$machines") >= $(listed_count))); then
        echo "warning: the nodes' machines are full, so the copy can start only once the nodes have stopped" >&2
    else
        try_mounting "$LONGEST_WAIT_S" "$1"
    fi
}

# Check that the provisioner can create a volume beside that of the spare claim $1.
check_new_volume() {
    local trial
    # A quota may have no room for this claim until the old ones are deleted.
    if ! trial=$(create_spare_claim); then
        echo "Continuing with the spare volume alone."
        return
    fi
    delete_at_exit "$1" "$trial"
    try_mounting "$LONGEST_WAIT_S" "$1" "$trial" ||
        refuse_placement "no machine of the nodes can use the restored volume together with a new one"
    kubectl delete pvc "$trial"
}

# Check that the spare claim $1 can be copied to a new claim, on a machine where a node can run.
check_placement() {
    local annotations volumes unreachable="no machine of the nodes can use the restored volume"
    echo "Checking that the nodes' machines can use the new volumes. The cluster is not changed."
    annotations=$(claim_field "$1" .metadata.annotations)
    volumes=$(volumes_like "$1") || echo "warning: cannot check that enough volumes are available" >&2
    case $annotations in
    */selected-node*) ;;
    */storage-provisioner*) check_immediate_volumes "$volumes" ;;
    *) [ -z "$volumes" ] || check_static_volumes "$volumes" ;;
    esac
    if has_room_after_deletion "$1" "$volumes"; then
        # The scheduler reports a full machine even if that could not mount the spare anyway.
        if [ -z "$volumes" ] || grep -q ^spare < <(beside_used_volumes <<<"$volumes"); then
            try_mounting_unless_full "$1" || refuse_placement "$unreachable"
        else
            try_mounting "$LONGEST_WAIT_S" "$1" || refuse_placement "$unreachable"
        fi
        return
    fi
    # The spare may be where no node can run. This wait is short, because nothing is provisioned.
    try_mounting "${WAIT_S:-300}" "$1" || refuse_placement "$unreachable"
    if [[ $annotations == */storage-provisioner* || $annotations == */selected-node* ]]; then
        check_new_volume "$1"
    fi
}
