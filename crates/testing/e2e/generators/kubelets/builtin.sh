#!/bin/sh
# builtin.sh SKIFF DIRECTORY: the built-in runtime behind the CRI proxy.
set -eu
skiff=$1
directory=$2
(
  for _ in $(seq 60); do
    "$skiff" images --socket "$directory/cri.sock" import "$directory/images.tar" && break
    sleep 0.5
  done
) &
exec "$skiff" runtime --root "$directory/root" --socket "$directory/cri.sock" \
  --cni-conf-dir "$directory/cni" --cni-bin-dir "$directory/cni" --cgroup-driver cgroupfs
