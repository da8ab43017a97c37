# shellcheck shell=bash
# Reading and issuing certificates. Arguments that are certificates are PEM text.

has_openssl() {
    command -v openssl >/dev/null
}

# Print the names and addresses of the certificate $1, one on each line.
hosts_of() {
    openssl x509 -noout -text <<<"$1" | tr , '\n' | sed -n -E 's/^ *(DNS|IP Address)://p'
}

# Print the public key of each certificate in $1, one on each line.
public_keys() {
    local rest=$1 end='-----END CERTIFICATE-----'
    while [[ $rest == *"$end"* ]]; do
        openssl x509 -noout -pubkey <<<"${rest%%"$end"*}$end" | tr -d '\n'
        echo
        rest=${rest#*"$end"}
    done
}

share_a_line() {
    [ -n "$1" ] && grep -Fxq -e "$1" <<<"$2"
}

# A CA is identified by its key, so its certificate may be extended.
share_a_ca() {
    if [ -z "$1" ] || [ -z "$2" ]; then
        return 1
    fi
    [[ $1 != *"$2"* && $2 != *"$1"* ]] || return 0
    has_openssl && share_a_line "$(public_keys "$1")" "$(public_keys "$2")"
}

# Succeed if no CA in $2 has signed the certificate $1. Its expiry does not matter.
has_other_issuer() {
    local result
    result=$(openssl verify -CAfile <(echo "$2") -untrusted <(echo "$1") <<<"$1" 2>&1) || true
    grep -Eq 'unable to get local issuer|signature failure|self.signed certificate' <<<"$result"
}

# Succeed if $1 is a certificate that has not expired.
is_current() {
    openssl x509 -noout -checkend 0 <<<"$1" &>/dev/null
}

# Print the hosts that the first two pods' certificates in the folder $1 have in common.
shared_hosts() {
    local first second
    if has_openssl && [ -s "$1/cute-0.pem" ] && [ -s "$1/cute-1.pem" ]; then
        first=$(hosts_of "$(<"$1/cute-0.pem")")
        second=$(hosts_of "$(<"$1/cute-1.pem")")
        grep -Fx -e "$first" <<<"$second" || true
    fi
}

# Succeed if the hosts $1 name pods in some namespace, but none in the namespace $2.
are_for_other_namespace() {
    [[ $1 == *.cute-nodes.*.svc* && $1 != *".cute-nodes.$2.svc"* ]]
}

# Issue certificates in the folder $1 for the namespace $2, the further hosts $3, and the pods that
# follow. Each keeps its earlier hosts, and a new pod gets those that the others share, unless they
# were for another namespace.
issue_certificates() {
    local folder=$1 ns=$2 pod kept hosts options=()
    local shared="cute,cute.$ns,cute.$ns.svc,cute.$ns.svc.${CLUSTER_DOMAIN:-cluster.local},localhost"
    for pod in "${@:4}"; do
        if [ -s "$folder/$pod.pem" ]; then
            kept=$(hosts_of "$(<"$folder/$pod.pem")") ||
                echo "warning: openssl cannot read the old $pod.pem, so its further host names are not kept" >&2
        else
            kept=$(shared_hosts "$folder")
            grep -Fxq "cute.$ns.svc" <<<"$kept" || kept=
        fi
        if are_for_other_namespace "$kept" "$ns"; then
            kept=
        fi
        # `localhost` implies the loopback addresses, and cute issues no wildcard.
        hosts=$(printf '%s\n' "$pod.cute-nodes,$pod.cute-nodes.$ns.svc,$shared" "$3" "$kept" |
            grep -Ev '^$|^0:0:0:0:0:0:0:1$|^\*' | paste -s -d , -)
        options+=(--node "$pod=$hosts")
    done
    cute certs init "$folder" --renew "${options[@]}"
}
