# shellcheck shell=sh
# `sh with_kcat.sh NODES NUMBERS`: see `clients.py`. It does not tell what was sent, but fails if
# something was not.
kcat -E -X reconnect.backoff.max.ms=500 -b "$1" -G "$2" -u -q -f 'seen %s\n' -X auto.offset.reset=earliest "$2" &
kcat -E -X reconnect.backoff.max.ms=500 -b "$1" -P -t "$2" -X enable.idempotence=true -X linger.ms=5 || echo again
wait
