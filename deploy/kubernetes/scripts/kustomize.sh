# shellcheck shell=bash
# The commands that edit or apply this folder's files.

certs() {
    use_target_of --namespace "$1"
    # Certificates can be prepared without a cluster. `check` compares them before they are applied.
    if command kubectl config current-context &>/dev/null &&
        kubectl get secret cute-certificates --ignore-not-found --request-timeout 5s &>/dev/null; then
        check_secrets_folder "$1"
    fi
    issue_certificates secrets "$1" "" "${@:2}"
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

is_enabled() {
    grep -Eq "^ *- .*[ /]$1\$" kustomization.yaml
}

enable_trial() {
    if ! is_enabled one-machine && { [ -e secrets ] || is_enabled separate-claims; }; then
        fail "nothing was changed, because this clone has an installation's secrets or options." \
            "Give the trial a clone of its own."
    fi
    enable_options one-machine version-tag full-names separate-claims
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
    refuse_helm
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

update() {
    use_target_of "$@"
    check
    can_update
    [[ $* == *--dry-run* ]] || separate_claims
    kubectl apply --kustomize . "$@"
    kubectl rollout status statefulset/cute --timeout 30m
}
