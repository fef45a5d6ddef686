#!/usr/bin/busybox sh
# The first process of the virtual machine: prepares it as a node would be, runs every test of $workload in a process of
# its own and reports on the second serial line, a line a fact: `pass PACKAGE TEST SECONDS`, `fail PACKAGE TEST CODE` after the
# output (lines that begin with `| `), and `done COUNT` at the end. The first serial line is the kernel's.
set -eu
mount() { /usr/bin/busybox mount "$@"; }
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
ln -s /proc/self/fd/0 /dev/stdin
ln -s /proc/self/fd/2 /dev/stderr
# A root with a parent: what the kernel unpacked has none, and container runtimes cannot leave such a root.
mount --rbind / /mnt
cd /mnt
mount --move . /
exec /usr/bin/busybox chroot . /usr/bin/busybox sh -c '
set -eu
export PATH=/usr/sbin:/usr/bin:/applets HOME=/root report=/dev/ttyS1
/usr/bin/busybox mkdir -p /applets
/usr/bin/busybox --install -s /applets
for folder in /tmp /run; do mount -t tmpfs -o mode=1777 tmpfs $folder; done
mkdir -p /dev/pts /dev/shm /run/lock
mount -t devpts devpts /dev/pts
mount -t tmpfs tmpfs /dev/shm
mount -t cgroup2 cgroup2 /sys/fs/cgroup
ip link set lo up
hostname vm
stty -F $report raw -echo
. /options
export bound pod_bound
if [ $workload != tests ]; then
  echo "pod $workload" >/run/tests
  if [ ${workload#*-} = systemd ]; then
    env >/run/environment
    exec /usr/lib/systemd/systemd --unit=pod.service --show-status=no
  fi
  /run-test pod $workload || true
  exec /finish
fi
for binary in /tests/*; do
  [ -x "$binary" ] || continue
  package=${binary##*/}
  $binary --list --format terse $skipped $filters >/run/all
  sed -n "s/: test\$//p" /run/all | sed "s/^/$package /"
done >/run/tests
xargs -r -n 2 -P $jobs /run-test </run/tests || true
exec /finish
'
