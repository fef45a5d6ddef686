# shellcheck shell=bash
# Shared by the scenarios, which root runs from the repository inside a machine. The argument is the machine's directory.
set -euxo pipefail
# shellcheck source=scripts/machine.sh
. scripts/machine.sh
state=$1
repository=$PWD
user() { "$repository/scripts/as-user" "$state" "$@"; }
owner=user
cluster() { "$owner" skiff cluster "$@"; }
kubectl() { user kubectl "$@"; }
fetch() { curl --silent --show-error --fail --noproxy '*' --max-time 3 "$@"; }

says() { # says TEXT COMMAND...: it succeeds and prints the text
  local output
  output=$(set +x; "${@:2}" 2>&1) && [[ $output == *"$1"* ]]
}
refuses() { # refuses TEXT COMMAND...: it fails with the text, and with no log record
  local output
  ! output=$(set +x; "${@:2}" 2>&1) && [[ $output == *"$1"* && $output != *" ERROR "* ]]
}
eventually() (
  set +x
  wait_for 90 "$*" "$@"
)
has_no_processes() { ! pgrep --uid ann; }
assert_nothing_is_left() {
  eventually has_no_processes
  [ -z "$(ls -A .local/share/skiff/clusters)" ]
}

user true
for engine in docker podman; do
  install "$(dirname "${BASH_SOURCE[0]}")/docker.py" "/srv/ann/out/bin/$engine"
done
cd /srv/ann
