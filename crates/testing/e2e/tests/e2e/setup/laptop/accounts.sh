#!/usr/bin/env bash
# Clusters under sudo, and for a user without subordinate IDs or user namespaces.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

sudo_cluster() {
  env --ignore-environment HOME=/srv/root PATH="$PWD/out/bin:/usr/sbin:/usr/bin" \
    SUDO_USER=ann SUDO_UID="$(id -u ann)" SUDO_GID="$(id -g ann)" skiff cluster "$@"
}

says "network access is off" sudo_cluster create mine --nodes 1
says mine kubectl config current-context
says node-1 kubectl get nodes
# Fabric8 reads only a file's first block, and goes by its label.
says "BEGIN EC PRIVATE KEY" head -n 1 "$(kubectl config view --raw -o 'jsonpath={.users[0].user.client-key}')"
says mine sudo_cluster list
says node-1 sudo_cluster exec node-1 -- uname -n
[ -z "$(pgrep --uid root --exact skiff)" ]
[ ! -e /srv/root ]
# kubectl rewrites the file in its own style.
kubectl config rename-context mine renamed
cluster delete mine
assert_nothing_is_left
[ ! -e .kube/config ]

: >/srv/subuid
says "no subordinate IDs" cluster create --nodes 1 --no-internet --image out/images/busybox.tar
kubectl run single --image skiff.local/busybox:1.35 -- sleep 600
kubectl wait pod/single --for condition=Ready --timeout 90s
says "uid=0" kubectl exec single -- id
sudo_cluster delete
assert_nothing_is_left

# Her own cluster could not run most images now, so sudo keeps its earlier meaning.
trap 'sudo_cluster delete roots' EXIT
says "it belongs to root" sudo_cluster create roots --nodes 1 --container-runtime builtin
says node-1 sudo_cluster kubectl get nodes
says "use sudo" cluster delete roots

# The limit is that of a nested user namespace, not this machine's.
refuses "max_user_namespaces" user unshare --map-current-user --keep-caps sh -c \
  'echo 0 >/proc/sys/user/max_user_namespaces && exec setpriv --inh-caps -all --ambient-caps -all skiff cluster create'
