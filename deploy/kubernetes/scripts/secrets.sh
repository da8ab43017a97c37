# shellcheck shell=bash
# The installed Secrets. Those of a Helm release exist only in the cluster.

# Growing to five nodes needs no new certificate.
ALL_PODS=(cute-0 cute-1 cute-2 cute-3 cute-4)

# Print the key $2 of the Secret $1, or nothing if either is missing.
secret_value() {
    kubectl get secret "$1" --ignore-not-found \
        --output "go-template={{with .data}}{{with index . \"$2\"}}{{base64decode .}}{{end}}{{end}}"
}

# Print the name of the Secret in the nodes' volume $1, or nothing.
mounted_secret() {
    statefulset ".spec.template.spec.volumes[?(@.name==\"$1\")].secret.secretName" --ignore-not-found
}

# Print the key $2 of the Secret in the nodes' volume $1, or nothing.
installed_file() {
    local name
    name=$(mounted_secret "$1") || return
    secret_value "${name:-cute-$1}" "$2"
}

# Installations of 0.8.0 have only the volume `secrets`.
installed_ca() {
    local ca
    ca=$(installed_file certificates ca.pem) || return
    [ -n "$ca" ] || ca=$(installed_file secrets ca.pem) || return
    echo "$ca"
}

refuse_kustomize() {
    local kind
    kind=$(installation_kind)
    [ "$kind" != Kustomize ] ||
        fail "this command is for Helm, but Kustomize has installed these nodes: see deploy/kustomize.md"
}

# Set `workspace` to a private folder that is removed at the exit, with the CA of cute-ca if any.
open_workspace() {
    workspace=$(mktemp -d)
    trap 'rm -rf "$workspace"' EXIT
    secret_value cute-ca tls.crt >"$workspace/ca.pem"
    secret_value cute-ca tls.key >"$workspace/ca-key.pem"
    [ -s "$workspace/ca.pem" ] || rm "$workspace/ca.pem" "$workspace/ca-key.pem"
}

# Fail if running nodes depend on the $1 that was in the lost Secret $2.
refuse_replacement() {
    [ -z "$(statefulset .status.readyReplicas --ignore-not-found)" ] ||
        fail "nodes are running, and a new $1 would lock out their clients: restore the Secret $2"
}

create_certificates() {
    local is_ca_new=false
    if [ ! -e "$workspace/ca.pem" ]; then
        refuse_replacement CA cute-ca
        is_ca_new=true
    fi
    issue_certificates "$workspace" "$(current_namespace)" "" "${ALL_PODS[@]}" >/dev/null
    if $is_ca_new; then
        kubectl create secret tls cute-ca --cert "$workspace/ca.pem" --key "$workspace/ca-key.pem"
    fi
    rm "$workspace/ca-key.pem"
    kubectl create secret generic "$1" --from-file "$workspace"
}

secrets() {
    local name value
    refuse_kustomize
    open_workspace
    name=$(mounted_secret certificates)
    value=$(installed_file certificates ca.pem)
    if [ -n "$value" ]; then
        echo "secret/${name:-cute-certificates} unchanged"
    else
        create_certificates "${name:-cute-certificates}"
    fi
    name=$(mounted_secret secrets)
    value=$(installed_file secrets root-token)
    if [ -n "$value" ]; then
        echo "secret/${name:-cute-secrets} unchanged"
    else
        refuse_replacement "root token" "${name:-cute-secrets}"
        openssl rand -hex 32 >"$workspace/root-token"
        kubectl create secret generic "${name:-cute-secrets}" --from-file "$workspace/root-token"
    fi
}

renew() {
    local name trusted pod
    [[ " $*" != *" -"* ]] || fail "expected host names, got: $*. This command uses kubectl's current namespace."
    refuse_kustomize
    name=$(mounted_secret certificates)
    [ -n "$name" ] || [ -z "$(installation_kind)" ] || fail "cert-manager renews these certificates"
    name=${name:-cute-certificates}
    open_workspace
    [ -e "$workspace/ca.pem" ] ||
        fail "the namespace $(current_namespace) has no Secret cute-ca to sign the certificates"
    trusted=$(secret_value "$name" ca.pem)
    share_a_ca "$(<"$workspace/ca.pem")" "$trusted" ||
        fail "nothing was changed, because ca.pem in the Secret $name lacks the CA of cute-ca"
    for pod in "${ALL_PODS[@]}"; do
        secret_value "$name" "$pod.pem" >"$workspace/$pod.pem"
    done
    issue_certificates "$workspace" "$(current_namespace)" "$(printf '%s\n' "$@")" "${ALL_PODS[@]}" >/dev/null
    rm "$workspace/ca.pem" "$workspace/ca-key.pem"
    kubectl create secret generic "$name" --from-file "$workspace" --dry-run=client --output 'jsonpath=data: {.data}' |
        kubectl patch secret "$name" --patch-file /dev/stdin
}

# Store the root tokens $1, and restart the pods. Nodes that watch the file would follow by
# themselves, but a finished rollout proves it, also for older images and for the archiver.
install_tokens() {
    local name
    name=$(mounted_secret secrets)
    echo "data: {root-token: \"$(openssl base64 -A <<<"$1")\"}" | kubectl patch secret "$name" --patch-file /dev/stdin
    kubectl rollout restart statefulset,deployment --selector app.kubernetes.io/name=cute-logger
    kubectl rollout status statefulset/cute --timeout 30m
}

add_token() {
    local tokens
    refuse_kustomize
    can_update
    tokens=$(installed_file secrets root-token | grep .)
    [[ $tokens == *$'\n'* ]] || tokens+=$'\n'$(openssl rand -hex 32)
    install_tokens "$tokens"
    echo "The new token is the second line of root-token in the Secret $(mounted_secret secrets)."
}

drop_token() {
    local token
    refuse_kustomize
    can_update
    token=$(installed_file secrets root-token | grep . | tail -n 1)
    install_tokens "$token"
}
