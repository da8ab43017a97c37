#!/usr/bin/env bash
# The procedures of deploy/kubernetes.md, helm.md and kustomize.md, in kubectl's current namespace.
# Each stops at the first step that fails, and can be run again.
set -euo pipefail
cd "$(dirname "$0")"

usage="usage: manage.sh COMMAND
For every installation:
  cute ARGUMENT...               run cute in a node's pod
  job ARGUMENT...                run cute in a Job that has the backups at /backups
  offline POD ARGUMENT...        run cute in a Job that has a stopped pod's data at /var/lib/cute
  start                          start all pods after they were scaled to zero
  can-update                     wait until every node is ready and can be stopped
  restore LOCATION [OPTION...]   replace all data by a backup; options of cute backup restore
For Helm:
  secrets                        create the missing Secrets: CA, certificates and root token
  renew [HOST...]                renew the certificates in their Secret, and add these names
  add-token                      add a second root token, and restart the pods
  drop-token                     remove the first of two root tokens, and restart the pods
  can-reuse-values               fail if an upgrade would undo the values of one that has failed
  allow-shorter-keep             let the next revision keep backups for a shorter time
For Kustomize:
  certs NAMESPACE POD...         create or renew certificates in the folder secrets
  enable|disable NAME...         switch options in kustomization.yaml
  enable-trial                   enable the options of a trial, unless this is an installation's clone
  claims                         create the claims for backups and history, safe from pruning
  check                          fail if these files do not fit the installation
  update [OPTION...]             check, can-update, and kubectl apply"

fail() {
    echo "manage.sh: $*" >&2
    exit 1
}

# The scripts are checked separately.
for part in nodes certificates secrets helm kustomize checks job-manifests jobs placement restore; do
    # shellcheck source=/dev/null
    source "scripts/$part.sh"
done

# With these options a restore would succeed without reading the backup.
case "$* " in restore*" -h "* | restore*" --help "*) fail "$usage" ;; esac

case ${1:-}:$# in
certs:[12] | enable:1 | disable:1 | job:1 | offline:[12] | restore:1) fail "missing arguments; $usage" ;;
enable:*) enable_options "${@:2}" ;;
disable:*) disable_options "${@:2}" ;;
cute:*) run_cute "${@:2}" ;;
start:1 | can-update:1 | check:1 | enable-trial:1) "${1//-/_}" ;;
secrets:1 | add-token:1 | drop-token:1 | can-reuse-values:1 | allow-shorter-keep:1) "${1//-/_}" ;;
certs:* | claims:* | job:* | offline:* | renew:* | update:* | restore:*) "$@" ;;
*) fail "$usage" ;;
esac
