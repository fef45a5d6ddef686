#!/bin/sh
# The command of a Helm Job. Its arguments are those of helm, and it needs no other program.
set -eu

export NO_PROXY="${NO_PROXY:-},$KUBERNETES_SERVICE_HOST,.svc"
if [ -e "$HELM_REPOSITORY_CONFIG" ]; then
  helm repo update
fi
if [ -n "${UNINSTALL_FIRST:-}" ]; then
  helm uninstall --wait --timeout="$TIMEOUT" -- "$UNINSTALL_FIRST"
fi
exec helm "$@"
