#!/usr/bin/env bash
# Copy a node's files from the folder `certs` to /etc/cute on its machine: see deploy/README.md.
# shellcheck disable=SC2029  # the id is expanded here
set -euo pipefail

usage="usage: send-certs.sh COMMAND ID HOST
  install   copy the node's certificate and key, ca.pem, root-token and node.toml
  renew     replace only the certificate and key of an installed node"

fail() {
    echo "send-certs.sh: $*" >&2
    exit 1
}

check_files() {
    local file
    for file in "$@"; do
        [ -s "certs/$file" ] || fail "nothing was copied, because certs/$file is missing or empty"
    done
}

# A running node loads new files within seconds, so another CA would lock out its clients.
check_ca() {
    local installed
    installed=$(ssh -n "root@$host" 'test ! -e /etc/cute/ca.pem || cat /etc/cute/ca.pem')
    [ -n "$installed" ] || return 0
    openssl verify -CAfile <(echo "$installed") -untrusted "certs/$id.pem" "certs/$id.pem" ||
        fail "nothing was copied, because $host does not trust certs/$id.pem. Use this cluster's" \
            "folder certs. To change the CA, first add the new one to /etc/cute/ca.pem."
}

# The machine may have got a new token or a second CA since its installation.
check_unchanged() {
    ssh "root@$host" "test ! -s /etc/cute/$1 || cmp -s /etc/cute/$1" <"certs/$1" ||
        fail "nothing was copied, because /etc/cute/$1 on $host differs from certs/$1." \
            "Replace the outdated one by the other."
}

# If node.toml has this setting, its value must match the pattern.
check_setting() {
    local key="^[[:space:]]*[\"']*${1}[\"']*[[:space:]]*=[[:space:]]*"
    grep -q "$key" certs/node.toml || return 0
    grep -q "$key$2" certs/node.toml || fail "nothing was copied: certs/node.toml is not for $id"
}

install() {
    local files=(node.toml ca.pem root-token "$id.pem" "$id-key.pem")
    check_files "${files[@]}"
    check_setting id "[\"']${id}[\"']"
    check_setting tls_cert ".*/$id\\.pem"
    check_ca
    check_unchanged ca.pem
    check_unchanged root-token
    tar c -C certs "${files[@]}" | ssh "root@$host" '
        set -e; umask 022
        id cute >/dev/null 2>&1 || useradd --system --no-create-home cute
        mkdir -p /etc/cute
        cd /etc/cute
        test ! -e node.toml || cp --backup=numbered node.toml node.toml.old
        tar x
        chown -R cute /etc/cute'
}

renew() {
    local files=("$id.pem" "$id-key.pem")
    check_files "${files[@]}"
    check_ca
    ssh -n "root@$host" "grep -qF /$id.pem /etc/cute/node.toml" ||
        fail "nothing was copied, because /etc/cute/node.toml on $host does not name $id.pem"
    tar c -C certs "${files[@]}" | ssh "root@$host" '
        set -e
        new=$(mktemp -d /etc/cute/new.XXXXXX)
        tar x -C "$new"
        chown cute "$new"/*.pem
        mv "$new"/*.pem /etc/cute
        rm -r "$new"'
}

id=${2:-}
host=${3:-}
case ${1:-}:$# in
install:3) install ;;
renew:3) renew ;;
*) fail "$usage" ;;
esac
