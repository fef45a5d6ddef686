#!/bin/sh
# Loses power while the built-in runtime unpacks an image on the disk, just after it has confirmed another. The next machine
# runs its node on that disk, and pod.sh checks both images there.
set -eu
root=/data/agent/runtime
images="skiff images --socket $root/runtime.sock"
count_files() { find $root/images -type f | wc -l; }

mkdir -p /data
# Names then reach the disk within a second, and contents only when they are synced: the worst case for a missing sync.
mount -t ext4 -o commit=1,noauto_da_alloc /dev/nvme0n1 /data
echo 0 >/proc/sys/vm/dirty_writeback_centisecs
mkdir -p $root
skiff runtime --root $root --socket $root/runtime.sock --cni-conf-dir /run --cni-bin-dir /run --cgroup-driver cgroupfs &
runtime=$!
until $images 2>/dev/null; do
  kill -0 $runtime
  sleep 0.5
done
$images import /images/busybox.tar

before=$(count_files)
$images import /images/nginx.tar >/run/imported &
import=$!
until [ "$(count_files)" -gt $((before + 20)) ]; do kill -0 $import; done
kill -STOP $runtime
sleep 2
[ ! -s /run/imported ] || { echo 'the import finished before the power cut'; exit 1; }
# /finish resets the machine without a sync.
