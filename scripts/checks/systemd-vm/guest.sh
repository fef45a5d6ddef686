#!/usr/bin/env bash
# Runs in the machine after each boot, and calls the function that $STAGE names. Each stage ends the boot in its own way.
set -eEuo pipefail
export HOME=/root PATH=$PATH:/test DEBIAN_FRONTEND=noninteractive
# shellcheck source=scripts/checks/guest-helpers.sh
. /test/guest-helpers.sh

address=192.0.2.10
unit=/etc/systemd/system/skiff-server.service
pods=/api/v1/namespaces/default/pods

report_failure() {
  [ "$BASH_SUBSHELL" = 0 ] || return
  set +e
  echo "failed at lines ${BASH_LINENO[*]}: $1"
  journalctl --no-pager --unit 'skiff*' | grep --invert-match --extended-regexp 'left-over|unclean|remains running' | tail --lines 30
  tail --lines 15 $data/agent/agent.log /srv/witness/log
  systemctl poweroff --force --force
}
trap 'report_failure "$BASH_COMMAND"' ERR

property() { systemctl show --value --property "$1" skiff-server; }
witnessed() { xargs </srv/witness/log; }
witness_pid() { pgrep --full '^sleep 99999'; }
daemon_pids() { pgrep --full '^/usr/bin/skiff (server|agent|runtime)|^[a-z/]*containerd .*skiff'; }

wait_for_node() {
  eventually api /readyz
  local lease=/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/debian
  eventually prints true field $lease ".spec.renewTime > \"$(date --utc +%FT%T)\""
  eventually prints True field /api/v1/nodes/debian '.status.conditions[] | select(.type == "Ready").status'
  eventually witness_pid
  eventually prints true field $pods/witness '.status.containerStatuses[0].ready'
}

connect_network() {
  printf '[NetDev]\nName=lan0\nKind=dummy\n' >/etc/systemd/network/lan0.netdev
  printf '[Match]\nName=lan0\n[Network]\nAddress=%s/24\nGateway=192.0.2.1\n' $address >/etc/systemd/network/lan0.network
  networkctl reload
  eventually ip route get 198.51.100.1
}

pass() {
  step "done"
  echo "passed $STAGE"
  # Setting the terminal waits until its output is sent.
  stty --file /dev/ttyS1 onlcr
}

first_boot() {
  connect_network
  step "install as the README says"
  apt-get install --yes /test/skiff_*.deb >/dev/null
  install -D --target-directory $data/agent/images /test/busybox.tar
  skiff install server
  eventually prints Ready property StatusText
  skiff kubectl get nodes
  prints "" sh -c 'systemd-analyze verify /etc/systemd/system/skiff-*.service 2>&1'

  step "run pods"
  eventually api /api/v1/namespaces/default/serviceaccounts/default
  skiff kubectl create --validate=false --filename /test/pods.yaml
  wait_for_node
  eventually prints Running field $pods/stubborn .status.phase

  step "stopping the units leaves containers running"
  systemctl stop skiff-server skiff-server-shutdown
  systemctl start skiff-server
  wait_for_node
  prints started witnessed
  test -d "/var/lib/kubelet/pods/$(field $pods/witness .metadata.uid)" -a -s /etc/cni/net.d/10-skiff.conflist

  rm /etc/systemd/network/lan0.network
  pass
  systemctl reboot
}

late_address() {
  step "the reboot was graceful, and the boot has ended without an address"
  prints $'started\npreStop\nSIGTERM' head --lines 3 /srv/witness/log
  eventually prints active property ActiveState

  step "the address arrives"
  connect_network
  wait_for_node
  eventually prints $address field /api/v1/nodes/debian '.status.addresses[] | select(.type == "InternalIP").address'
  eventually prints $address field /api/v1/namespaces/default/endpoints/kubernetes '.subsets[0].addresses[0].ip'
  prints "started preStop SIGTERM started" witnessed

  survive_memory_hog

  step "reset the machine right after a write"
  sync
  create /api/v1/namespaces/default/configmaps 'metadata: {name: last-write}'
  pass
  echo b >/proc/sysrq-trigger
}

hog_is_full() { [ "$(ps -C dd -o rss=)" -ge 300000 ]; }
count_oom_kills() { grep ^oom_kill /proc/vmstat; }

survive_memory_hog() {
  step "a critical pod is the largest process when memory runs out"
  local before pid kills
  before=$(daemon_pids)
  prints 3 wc --lines <<<"$before"
  for pid in $before; do
    prints -999 cat "/proc/$pid/oom_score_adj"
  done
  prints 1000 cat "/proc/$(witness_pid)/oom_score_adj"

  create $pods 'metadata: {name: hog}
spec:
  nodeName: debian
  priorityClassName: system-node-critical
  restartPolicy: Never
  containers: [{name: hog, image: "skiff.local/busybox:1.35", command: [sh, -c, "dd if=/dev/zero bs=300M count=1 | sleep 9999"]}]'
  eventually hog_is_full

  # These would be chosen first, and restarted faster than they are killed.
  for pid in $(pgrep '^systemd-(journal|logind|network)'); do
    echo -1000 >"/proc/$pid/oom_score_adj"
  done

  # An emulated machine that really runs out thrashes for many minutes before the kernel acts. So the OOM killer is called
  # directly, for one victim at a time.
  until dmesg | grep 'Killed process .*(dd)'; do
    kills=$(count_oom_kills)
    echo f >/proc/sysrq-trigger
    for _ in {1..100}; do
      [ "$(count_oom_kills)" = "$kills" ] || break
      sleep 0.05
    done
  done
  eventually prints 137 field $pods/hog '.status.containerStatuses[0].state.terminated.exitCode'
  prints "$before" daemon_pids
}

hard_reset() {
  step "the write and the pods are back"
  wait_for_node
  api /api/v1/namespaces/default/configmaps/last-write >/dev/null
  eventually pgrep --full '^sleep 88888'

  survive_full_disk

  step "the watchdog replaces a server that hangs"
  mkdir -p $unit.d
  printf '[Service]\nWatchdogSec=30s\n' >$unit.d/watchdog.conf
  systemctl daemon-reload
  systemctl restart skiff-server
  kill -STOP "$(property MainPID)"
  eventually journalctl --boot --unit skiff-server --grep 'Watchdog timeout'
  eventually api /readyz
  rm $unit.d/watchdog.conf

  pass
  systemctl reboot
}

survive_full_disk() {
  step "with no byte free, everything restarts and a pod can be deleted"
  fallocate --length "$(df --output=avail --block-size=1 / | tail --lines 1 | xargs)" /filler
  cat /dev/zero >/filler-rest 2>/dev/null || true
  daemon_pids | xargs kill -KILL

  eventually api $pods/stubborn --request DELETE
  eventually prints "" pgrep --full '^sleep 88888'
  eventually prints 0 field "$pods?fieldSelector=metadata.name=stubborn" '.items | length'

  # The kubelet may have evicted the witness.
  rm /filler /filler-rest
  eventually api $pods --request DELETE
  eventually prints 0 field $pods '.items | length'
}

upgrade() {
  eventually api /readyz
  skiff kubectl create --validate=false --filename /test/pods.yaml
  wait_for_node
  local container
  container=$(witness_pid)

  step "the package updates a unit without blocks, and keeps a drop-in"
  systemctl stop skiff-server-shutdown
  rm /etc/systemd/system/skiff-server-*.service
  sed s,/usr/local/bin,/usr/bin, /test/skiff-server-b6b25c32.service >$unit
  printf '[Service]\nRestartSec=3s\n' >$unit.d/own.conf
  systemctl daemon-reload
  apt-get install --yes --reinstall /test/skiff_*.deb >/dev/null
  prints notify property Type
  prints 2min property WatchdogUSec
  prints 3s property RestartUSec
  wait_for_node
  prints "$container" witness_pid

  step "pods stop gracefully even if the service is stopped"
  systemctl stop skiff-server
  : >/srv/witness/log
  # At the next boot, the data directory is on a disk that is not there yet.
  echo "LABEL=late $data ext4 nofail,x-systemd.device-timeout=5s 0 0" >>/etc/fstab
  pass
  systemctl reboot
}

late_disk() {
  prints "preStop SIGTERM" witnessed

  step "the service waits for its disk beyond systemd's timeout"
  eventually systemctl is-active skiff-server-retry
  prints 0 property MainPID
  truncate --size 1G /late.img
  mke2fs -q -t ext4 -L late -d $data /late.img
  losetup --find /late.img
  wait_for_node

  step "the clock jumps past the end of the certificates"
  date --set '+400 days'
  wait_for_node
  eventually api $pods/witness/log

  purge
  pass
  systemctl poweroff
}

purge() {
  step "purge"
  touch $data/photo
  if apt-get remove --yes skiff >/dev/null; then
    echo "the package was removed while its service runs"
    return 1
  fi
  skiff uninstall --delete-data
  apt-get purge --yes skiff >/dev/null

  prints $'lost+found\nphoto' ls -A $data
  prints $unit.d find /etc /usr/bin /usr/share/doc /sys/class/net/ -name '*skiff*'
  prints "" find /var/lib /sys/fs/cgroup -maxdepth 1 -name cni -or -name kubelet -or -name 'kubepods*'
  prints "" pgrep --list-full --full 'skiff|containerd|pause'
  prints "" nft list ruleset
  prints "" systemctl list-units --no-legend 'skiff*.service'
}

upgrade_cluster() { /srv/old upgrade --cluster --kubeconfig $data/server/cred/admin.kubeconfig --timeout 400 "$@"; }

cluster_upgrade() {
  data=/srv/skiff
  connect_network
  step "install without the package"
  dpkg-deb --fsys-tarfile /test/skiff_*.deb | tar --extract --to-stdout ./usr/bin/skiff | install /dev/stdin /srv/old
  /srv/old install server --data-dir $data --disable-agent --allow-cluster-upgrade
  eventually api /readyz

  step "a binary that exits at once is rolled back"
  printf '#!/bin/sh\n[ "$*" = --version ] && exec echo %s\n' "$(/srv/old --version)" >/srv/broken
  upgrade_cluster --binary /srv/broken 2>&1 | tee /srv/output || true
  grep --quiet 'rolled back to .*, which is ready' /srv/output
  prints notify property Type

  step "the power is cut while a binary that hangs is in place"
  echo '[ "$*" = "service refresh" ] || exec sleep 77777' >>/srv/broken
  sync
  upgrade_cluster --binary /srv/broken &
  eventually pgrep --full '^sleep 77777'
  cmp /srv/broken /usr/local/bin/skiff
  pass
  echo b >/proc/sysrq-trigger
}

power_cut() {
  data=/srv/skiff
  step "the old binary is back"
  eventually api /readyz
  cmp /srv/old /usr/local/bin/skiff

  # Without --cluster, since TLS is too slow for a whole binary in emulation.
  step "a binary that works is kept"
  eventually test ! -e $unit.d/skiff-upgrade.conf
  cat /srv/old - <<<"another build" | install /dev/stdin /srv/new
  /srv/new upgrade --timeout 400
  cmp /srv/new "/proc/$(property MainPID)/exe"
  prints skiff ls -A /usr/local/bin
  test ! -e $unit.d/skiff-upgrade.conf
  pass
  systemctl poweroff
}

# small-machine.sh drives these two stages from outside, so that no client takes the machine's memory.
small_machine() {
  printf '[Match]\nDriver=virtio_net\n[Network]\nAddress=%s/24\nGateway=192.0.2.1\n' $address >/etc/systemd/network/lan0.network
  networkctl reload
  eventually ip route get 198.51.100.1
  echo "without Skiff: $(memory_figures)"

  dpkg --install /test/skiff_*.deb >/dev/null
  install -D --target-directory $data/agent/images /test/busybox.tar
  install -D /dev/stdin /etc/skiff/registries.yaml <<<'mirrors: {registry.example: {endpoint: ["http://192.0.2.1:5000"]}}'
  sync
  report_memory_forever &
  skiff install server
  echo "credentials $(tar --create --gzip --directory $data server/tls/{ca,admin}.pem | base64 --wrap 0)"
  wait
}

small_machine_again() {
  echo "init has finished at $(cut --delimiter . --fields 1 /proc/uptime) s"
  report_memory_forever
}

memory_figures() {
  awk '/^(MemTotal|MemAvailable|AnonPages|SUnreclaim):/ { printf "%s %d MiB, ", $1, $2 / 1024 }
    /^(pgmajfault|oom_kill) / { printf "%s: %d, ", $1, $2 }' /proc/meminfo /proc/vmstat
}

report_memory_forever() {
  while :; do
    echo "memory: $(memory_figures)daemons: $(daemon_pids | xargs)"
    sleep 20
  done
}

"$STAGE"
