#!/usr/bin/env bash
# A stopped cluster of a released version starts with its images, containers, volumes, registry and ports. See fixtures/README.md.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

user mkdir .kube tools
user cp "$(command -v busybox)" tools
tar --extract --xattrs --xattrs-include='*' --file "$state/cluster.tar.gz"
format=$(grep -oP '"format": \K\d+' .local/share/skiff/clusters/old/cluster.json)
cluster start --name old
eventually says node-1 kubectl get nodes -l skiff.dev/local-cluster

# Format 3 added the subnet, and settings for single nodes.
if [ "$format" -ge 3 ]; then
  says 10.99.0.3 kubectl get nodes -l tier=data -o wide
  cluster exec node-1 -- test ! -e /tools
fi

# Only the image store has this pod's image. Its second layer replaces one file and removes another.
eventually says imported fetch localhost:8080/origin
refuses 404 fetch localhost:8080/removed
for volume in data scratch; do
  [ "$(fetch localhost:8080/$volume/starts)" = $'started secret\nstarted secret' ]
done

# The runtime remembers the earlier container.
kubectl wait pod/writer --for 'jsonpath={.status.containerStatuses[0].restartCount}=1' --timeout 90s
says "started secret" kubectl logs writer --previous

says skiff.local/loaded cluster exec --name old node-1 -- /run/skiff/skiff images
skopeo --insecure-policy copy --quiet --src-tls-verify=false docker://localhost:5001/pushed:1 dir:pulled

says skiff.local/loaded cluster images
cluster update --port 8081:"$(grep -oP '"target": \K\d+' .local/share/skiff/clusters/old/cluster.json)"
eventually says imported fetch localhost:8081/origin

cluster delete old
assert_nothing_is_left
