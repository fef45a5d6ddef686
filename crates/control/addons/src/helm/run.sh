#!/bin/sh
# The command of a Helm Job. Its arguments are those of helm, and it needs no other program.
set -eu

operation=$1
shift
# Arguments that contain values come from the Job's Secret, since many users can read the Job.
if [ -e "$PRIVATE_ARGUMENTS" ]; then
  # shellcheck source=/dev/null
  . "$PRIVATE_ARGUMENTS"
fi

export NO_PROXY="${NO_PROXY:-},$KUBERNETES_SERVICE_HOST,.svc"
index=${PRIVATE_ARGUMENTS%/*}/repo-index.yaml
if [ -e "$index" ]; then
  # It stands in for a repository's. Helm reads it from its cache, which must be writable.
  export HELM_REPOSITORY_CACHE="$HOME"
  IFS= read -r line <"$index"
  printf '%s\n' "$line" >"$HOME/repo-index.yaml"
elif [ -e "$HELM_REPOSITORY_CONFIG" ]; then
  helm repo update
fi
if [ -n "${UNINSTALL_FIRST:-}" ]; then
  helm uninstall --wait --timeout="$TIMEOUT" -- "$UNINSTALL_FIRST"
fi

# Helm would print the chart's notes, which often contain credentials. Errors go to stderr.
echo "Running helm $operation"
exec helm "$operation" "$@" >/dev/null
