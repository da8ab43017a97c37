#!/usr/bin/env bash
# Follow the manual with Docker and kind: the parts for which the campaign has only stand-ins.
# It restarts Docker and replaces the data of the Compose project `cute`: use a throwaway machine.
set -eo pipefail
: "${GITHUB_ACTIONS:?this script is for a throwaway machine}"
root=$PWD

# Print the commands of the page $1 under the heading $2.
commands() {
    awk -v heading="## $2" '/^#/ { inside = $0 == heading } inside && sub(/^    /, "")' "$root/deploy/$1"
}

follow() {
    local script
    script=$(commands "$@")
    test -n "$script"
    echo yes | bash -exo pipefail -c "$script"
}

# Take the installation of the page $1 through its procedures, and through those for volumes and
# backups on the page $2. The other arguments run `cute`.
check_procedures() {
    local page=$1 shared_page=$2 cute=("${@:3}") step
    until "${cute[@]}" stream ls; do sleep 2; done
    "${cute[@]}" stream create orders
    "${cute[@]}" produce orders "two apples"
    follow "$page" Update
    follow "$page" "Renew certificates"
    for step in "Replace a lost volume" "Back up" "Restore everything" "Back up"; do
        follow "$shared_page" "$step"
    done
    "${cute[@]}" stream rm orders --yes
    follow "$shared_page" "Restore one stream"
    "${cute[@]}" read orders | grep "two apples"
    follow "$page" Uninstall
}

follow containers.md "The image"
docker run --rm --entrypoint python cute-logger -c "import s3fs"

cd "$root/deploy/docker"
follow compose.md Install
sleep 30 # a restart policy applies once a container has run for 10 s
sudo systemctl restart docker
check_procedures compose.md compose.md docker compose run --rm -T cute
docker volume inspect cute_backups

cd "$root"
version=$(grep '^version' pyproject.toml | cut -d '"' -f 2) follow containers.md Kubernetes
cd deploy/kubernetes
export ns=default
check_procedures kustomize.md kubernetes.md ./manage.sh cute
kubectl get pvc cute-backups
