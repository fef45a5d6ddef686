# shellcheck shell=bash
# What the scripts inside the virtual machines share.
data=/var/lib/skiff

step() { echo "$STAGE, ${SECONDS}s: $*"; }

eventually() {
  local deadline=$((SECONDS + 400))
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*"; return 1; }
    sleep 3
  done
}

prints() { # prints TEXT COMMAND…
  local found
  found=$("${@:2}") || true
  [ "$found" = "$1" ] || { echo "${*:2} printed '$found', not '$1'"; return 1; }
}

# kubectl takes seconds to start in emulation.
api() { # api PATH [CURL ARGUMENT…]
  curl --silent --show-error --fail --max-time 60 --cacert $data/server/tls/ca.pem --cert $data/server/tls/admin.pem \
    "https://127.0.0.1:6443$1" "${@:2}"
}
create() { api "$1" --header 'Content-Type: application/yaml' --data-binary "$2" >/dev/null; }
field() { api "$1" | jq --raw-output "$2"; }
