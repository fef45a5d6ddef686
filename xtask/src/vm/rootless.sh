#!/bin/sh
# An ordinary user's `skiff cluster` with cgroup v2, which her systemd delegates: limits reach the kernel and are enforced,
# and no cgroup is left.
set -eux
# Nodes see only the programs in /usr.
busybox --install -s /usr/bin
# busybox's shell would prefer its own nsenter and setsid to those of util-linux.
ln -sf dash /usr/bin/sh
modprobe br_netfilter
echo 'ann:x:1000:1000::/home/ann:/bin/sh' >>/etc/passwd
echo ann:100000:65536 | tee /etc/subuid >/etc/subgid
chmod u+s /usr/bin/newuidmap /usr/bin/newgidmap
mkdir -p /home/ann /run/user/1000 /etc/systemd/user
# Before Linux 6.6, tmpfs lacks the extended attributes that an unprivileged overlay needs.
mount -t ext4 /dev/nvme0n1 /home/ann
chown 1000:1000 /home/ann /run/user/1000

# A login session as on Debian: her own systemd, and a session bus.
cat >/etc/systemd/system/user@.service <<'UNIT'
[Unit]
DefaultDependencies=no
[Service]
Type=notify
User=%i
Environment=XDG_RUNTIME_DIR=/run/user/%i
ExecStart=/usr/lib/systemd/systemd --user --unit=dbus.service
Delegate=pids memory cpu
UNIT
printf '[Unit]\nDefaultDependencies=no\n[Socket]\nListenStream=%%t/bus\n' >/etc/systemd/user/dbus.socket
cat >/etc/systemd/user/dbus.service <<'UNIT'
[Unit]
DefaultDependencies=no
Requires=dbus.socket
[Service]
ExecStart=/usr/bin/dbus-daemon --config-file=/etc/session.conf --address=systemd: --nofork --systemd-activation
UNIT
cat >/etc/session.conf <<'XML'
<busconfig>
  <listen>systemd:</listen>
  <policy context="default"><allow send_destination="*"/><allow receive_sender="*"/><allow own="*"/></policy>
</busconfig>
XML
mkdir -p /run/dbus
sed 's|<allow own|<allow user="*"/>&|' /etc/session.conf >/etc/system.conf
sed 's|%t/bus|/run/dbus/system_bus_socket|' /etc/systemd/user/dbus.socket >/etc/systemd/system/dbus.socket
sed 's|session.conf|system.conf|' /etc/systemd/user/dbus.service >/etc/systemd/system/dbus.service
systemctl daemon-reload
systemctl start dbus.service
systemctl start user@1000.service

user() { HOME=/home/ann XDG_RUNTIME_DIR=/run/user/1000 /usr/bin/setpriv --reuid 1000 --regid 1000 --clear-groups "$@"; }
eventually() {
  for _ in $(seq 60); do
    if "$@"; then return; fi
    sleep 1
  done
  return 1
}
diagnose() {
  user kubectl get events
  tail -n 20 /home/ann/.local/share/skiff/clusters/default/nodes/node-1/var-lib/skiff/agent/agent.log
}
has_no_scope() { [ -z "$(find /sys/fs/cgroup -name 'skiff-*')" ]; }
trap '[ $? = 0 ] || diagnose' EXIT

eventually user busctl --user call org.freedesktop.systemd1 / org.freedesktop.DBus.Peer Ping
user skiff cluster create --nodes 1 --no-internet --timeout 600 --image /images/busybox.tar
if has_no_scope; then exit 1; fi
user kubectl create --validate=false -f - <<'YAML'
apiVersion: v1
kind: Pod
metadata: {name: greedy}
spec:
  restartPolicy: Never
  securityContext: {runAsUser: 33}
  containers:
  - name: main
    image: skiff.local/busybox:1.35
    command: [sh, -c, "cat /sys/fs/cgroup/cpu.max; exec busybox dd if=/dev/zero of=/dev/null bs=100M count=1"]
    resources: {limits: {cpu: 500m, memory: 32Mi}}
YAML
user kubectl wait pod/greedy --for 'jsonpath={.status.containerStatuses[0].state.terminated.reason}=OOMKilled' --timeout 180s
[ "$(user kubectl logs greedy)" = "50000 100000" ]
user skiff cluster delete
eventually has_no_scope
