# shellcheck shell=bash
# The revisions of a Helm release.

# Helm reuses the values of the revision that is `deployed`, or of the last if there is none. A later
# one that has failed has changed the objects all the same, unless the hook refused it.
can_reuse_values() {
    local release revisions deployed failed
    release=$(statefulset '.metadata.labels.app\.kubernetes\.io/instance' --ignore-not-found)
    release=${release:-cute}
    revisions=$(helm history "$release" | awk -F ' *\t' '
        $3 ~ /deployed/ { deployed = $1; failed = "" }
        $3 ~ /failed/ && deployed && !/pre-(upgrade|rollback)/ { failed = $1 }
        END { print deployed, failed }')
    read -r deployed failed <<<"$revisions"
    [ -z "$failed" ] ||
        fail "revision $failed has failed after it changed the installation, and Helm would reuse the values" \
            "of revision $deployed. Repeat that upgrade without this check until it succeeds," \
            "or undo it with \`helm rollback $release $deployed\`."
}

# The chart compares its retention with these keys, and the next revision writes them again.
allow_shorter_keep() {
    kubectl patch configmap cute-installed --type merge --patch 'data: {backup.keep: null, archive.keep: null}'
}
