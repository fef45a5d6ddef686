#!/bin/sh
# Prepares a machine of scripts/machine.sh for two kubelets. Never run it outside one: it hides /run.
set -eu
[ "$(hostname)" = skiff-node ]
# Both nodes keep their state in memory, which also spares the runtimes their fsync calls. The stock kubelet and CNI
# write to the other two whatever they are told.
for directory in /run /var/lib/kubelet /var/lib/cni; do
  mkdir -p "$directory"
  mount -t tmpfs -o mode=755 state "$directory"
done
# The stock kubelet sets these for the whole host, so it gets copies.
for name in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
  cat "/proc/sys/$name" >"/run/${name##*/}"
  mount --bind "/run/${name##*/}" "/proc/sys/$name"
done
# See cni_plugin.sh.
ip route add local 10.42.0.0/16 dev lo
