# shellcheck shell=bash
# The comparison of this folder's files with the installation. It needs no running node.

refuse() {
    fail "nothing was changed in the namespace $(current_namespace): $*"
}

refuse_helm() {
    local kind
    kind=$(installation_kind)
    [ "$kind" != Helm ] || refuse "it has a Helm release, and this command is for Kustomize. See deploy/helm.md."
}

# Apply the Go template $3 to the objects in $1 that have the kind $2, or the kind and name KIND/NAME.
rendered() {
    kubectl annotate --local --filename - unused- <<<"$1" \
        --output "go-template={{if eq \"$2\" .kind (print .kind \"/\" .metadata.name)}}$3{{end}}"
}

rendered_certificate() {
    rendered "$1" Secret/cute-certificates "{{with index .data \"$2.pem\"}}{{base64decode .}}{{end}}"
}

# Each step of a change of the CA keeps one CA of the step before.
check_ca() {
    local installed
    installed=$(installed_ca)
    [ -z "$installed" ] || share_a_ca "$installed" "$1" ||
        refuse "its CA is not in secrets/ca.pem, so its clients would be locked out." \
            "Check kubectl's context, and use the installation's own folder secrets." \
            "If that is lost, see \"Change the CA\" in deploy/kustomize.md."
}

# Check that the hosts $1 are not for a namespace other than $2.
check_hosts() {
    local ns=$2
    if are_for_other_namespace "$1" "$ns"; then
        refuse "a certificate is for another namespace: $(grep -m 1 '\.cute-nodes\.' <<<"$1")." \
            "Check kubectl's context, or issue the certificates for $ns."
    fi
}

# Refuse to issue certificates from a folder that does not belong to the installation in namespace $1.
check_secrets_folder() {
    local token
    refuse_helm
    check_ca "$(cat secrets/ca.pem 2>/dev/null)"
    # Two installations can share a CA. With the installed token, wrong names are being corrected.
    token=$(installed_file secrets root-token)
    if [ -n "$token" ] && [ -s secrets/cute-0.pem ] && ! share_a_line "$token" "$(cat secrets/root-token)"; then
        check_hosts "$(hosts_of "$(<secrets/cute-0.pem)")" "$1"
    fi
}

# Check that the certificate $2 of the pod $1 has not expired, unless the installed one has too.
check_expiry() {
    local own issued
    ! is_current "$2" || return 0
    own=$(installed_file certificates "$1.pem")
    issued=$(secret_value "$1-tls" tls.crt) || issued=
    if is_current "$own" || is_current "$issued"; then
        refuse "secrets/$1.pem has expired, and would replace a valid certificate." \
            "Use the installation's newest folder secrets and its options, or renew the certificates."
    fi
}

# Check that cert-manager would sign with one of the CAs $2, by the objects $1.
check_issuer() {
    local name issuer
    name=$(rendered "$1" Issuer/cute '{{with .spec.ca}}{{.secretName}}{{end}}')
    [ -n "$name" ] || return 0
    issuer=$(secret_value "$name" tls.crt) || return 0  # applying needs no access to it
    if [ -n "$issuer" ] && ! share_a_ca "$issuer" "$2" && has_other_issuer "$issuer" "$2"; then
        refuse "cert-manager would sign with the Secret $name, whose CA is not in secrets/ca.pem."
    fi
}

# Replacing the root token in one step is allowed, because it may have leaked.
warn_of_other_token() {
    local installed
    installed=$(installed_file secrets root-token | grep .) || return 0
    if [ -s secrets/root-token ] && ! share_a_line "$installed" "$(<secrets/root-token)"; then
        echo "warning: secrets/root-token lacks the installed root token, which will stop working" >&2
    fi
}

# Check the certificates of $2 pods in the objects $1, for the namespace $3.
check_certificates() {
    local ca requested hosts number certificate
    ca=$(rendered_certificate "$1" ca)
    [ -n "$ca" ] || return 0  # the Secret is managed elsewhere
    check_ca "$ca"
    requested=$(rendered "$1" Certificate '{{range .spec.dnsNames}}{{println .}}{{end}}')
    check_hosts "$requested" "$3"
    if ! has_openssl; then
        echo "warning: without openssl, the certificates' names and issuers are not checked" >&2
        return
    fi
    check_issuer "$1" "$ca"
    for ((number = 0; number < $2; number++)); do
        if [[ $requested == *.cute-nodes* ]]; then  # from cert-manager
            certificate=$(secret_value "cute-$number-tls" tls.crt) || continue  # applying needs no access to it
        else
            certificate=$(rendered_certificate "$1" "cute-$number")
            [ -n "$certificate" ] || continue  # a patch may rename the files
            hosts=$(hosts_of "$certificate") || refuse "secrets/cute-$number.pem is not a certificate."
            check_hosts "$hosts" "$3"
            check_expiry "cute-$number" "$certificate"
        fi
        if has_other_issuer "$certificate" "$ca"; then
            refuse "no CA in secrets/ca.pem has signed the certificate of cute-$number."
        fi
    done
}

# Print the pods that have a volume, except those that an installed StatefulSet no longer lists.
presumed_members() {
    local listed pods pod
    listed=$(listed_members) || return
    pods=$(data_claims | sed 's,.*/data-,,') || return
    for pod in $pods; do
        if [[ -z $listed || $listed == *"$pod="* ]]; then
            echo "$pod"
        fi
    done
}

# Check that $1 pods are enough for the members.
check_members() {
    local members member evidence="is a member"
    (($1 > 0)) || return 0  # stopping all nodes is deliberate
    members=$(reported_members)
    if [ -z "$members" ]; then
        members=$(presumed_members)
        evidence="still has a member's volume"
    fi
    for member in $members; do
        if [[ $member =~ ^cute-[0-9]+$ ]] && ((${member#cute-} >= $1)); then
            refuse "these files have $1 pods, but $member $evidence." \
                "Enable five-nodes, or follow \"Shrink to three nodes\" in deploy/kustomize.md."
        fi
    done
}

check() {
    local objects ns declared replicas
    refuse_helm
    objects=$(command kubectl kustomize .) ||
        refuse "the files cannot be rendered. A new clone needs the installation's folder secrets" \
            "and its kustomization.yaml."
    ns=$(current_namespace)
    declared=$(rendered "$objects" StatefulSet/cute '{{with .metadata.namespace}}{{.}}{{end}}')
    [ "${declared:-$ns}" = "$ns" ] || refuse "these files are for the namespace $declared."
    replicas=$(rendered "$objects" StatefulSet/cute '{{with .spec.replicas}}{{.}}{{end}}')
    check_certificates "$objects" "${replicas:-0}" "$ns"
    check_members "${replicas:-0}"
    warn_of_other_token
}
