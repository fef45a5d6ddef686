#!/bin/sh
# One node of `skiff server` on control groups of version 2: a pod's limits reach the kernel,
# its container is started again after SIGKILL, memory has an end, containers outlive the node's process, and groups go
# with their pods. The argument is RUNTIME-DRIVER, such as builtin-systemd. Emulation is slow: what takes seconds elsewhere
# may take minutes here.
set -eu
runtime=${1%-*}
driver=${1#*-}
if [ "$driver" = cgroupfs ]; then proxy_mode=ipvs; else proxy_mode=nftables; fi
data=/data
# Only the machine that follows power-cut.sh has it.
disk=/dev/nvme0n1
export KUBECONFIG=$data/server/cred/admin.kubeconfig
# Each start of kubectl takes seconds here, partly in Go's collector.
kubectl='env GOGC=800 kubectl --request-timeout=120s'

diagnose() {
  code=$?
  [ $code -ne 0 ] || exit 0
  $kubectl get pods -A -o wide || true
  $kubectl get events -A || true
  for log in /run/server.log $data/agent/agent.log "$data"/agent/*/*.log; do
    echo "$log:"
    tail -n 40 "$log"
  done
}
trap diagnose EXIT

# until SECONDS WHAT COMMAND...
until_true() {
  seconds=$1 what=$2
  end=$(($(cut -d. -f1 /proc/uptime) + seconds))
  shift 2
  until "$@"; do
    if [ "$(cut -d. -f1 /proc/uptime)" -ge $end ]; then
      echo "not within $seconds s: $what"
      return 1
    fi
    sleep 0.5
  done
}
step() { echo "[$(cut -d. -f1 /proc/uptime)] $*"; }
is() { # is FILE VALUE
  found=$(cat "$1")
  [ "$found" = "$2" ] || { echo "$1 is $found, not $2"; return 1; }
}
status() { $kubectl get pod "$1" -o jsonpath="{.status.containerStatuses[0].$2}"; }
container_process() { cat "$(container_group)/cgroup.procs" | head -n 1; }
read_container_id() { id=$(status limited containerID | sed 's,.*://,,'); }
container_group() {
  if [ "$driver" = systemd ]; then echo "$group/cri-containerd-$id.scope"; else echo "$group/$id"; fi
}
limits() { # what the kernel knows of the pod and of its container
  is $group/memory.max 67108864
  is $group/cpu.max '50000 100000'
  is $group/cpu.weight 10
  container=$(container_group)
  is "$container/memory.max" 67108864
  is "$container/memory.oom.group" 1
  is "$container/cpu.max" '50000 100000'
  # runc 1.1 converts shares linearly. The built-in runtime maps the default of 1024 shares to the default weight of 100.
  if [ "$runtime" = builtin ]; then is "$container/cpu.weight" 35; else is "$container/cpu.weight" 10; fi
}
ready() { $kubectl wait --for=condition=Ready "$@" --timeout=240s; }
answers() { $kubectl get --raw /readyz >/dev/null 2>&1; }

devices_are_confined() { # A container may create any device node, but open only the allowed ones.
  $kubectl exec limited -- sh -c 'cd /dev && rm -f allowed denied && busybox mknod allowed c 1 3 && busybox mknod denied c 1 11 &&
    echo >allowed && (echo >denied) 2>&1 | busybox grep "not permitted"'
}

# The pods above ran from the image that was imported before the power cut. The interrupted one is absent, and whole once it is
# imported again.
check_images_after_power_cut() {
  skiff images --data-dir $data >/run/images
  if grep nginx /run/images; then return 1; fi
  skiff images --data-dir $data import /images/nginx.tar
  mkdir /run/archive /run/expected
  tar -xf /images/nginx.tar -C /run/archive
  tar -xzf "$(find /run/archive -type f -size +1000k)" -C /run/expected
  (cd /run/expected && find . -type f -exec md5sum {} + >/run/sums)
  $kubectl create --validate=false -f - <<'YAML'
apiVersion: v1
kind: Pod
metadata: {name: verify}
spec:
  restartPolicy: Never
  containers:
  - name: main
    image: skiff.local/busybox:1.35
    command: [sh, -c, "cd /image && busybox md5sum -c /sums"]
    volumeMounts: [{name: image, mountPath: /image}, {name: sums, mountPath: /sums}]
  volumes: [{name: image, image: {reference: "skiff.local/nginx:1.22"}}, {name: sums, hostPath: {path: /run/sums}}]
YAML
  $kubectl wait --for=jsonpath='{.status.phase}'=Succeeded pod/verify --timeout=240s
}

check_builtin_runtime() {
  step 'AppArmor and the device cgroup confine a container'
  is "/proc/$(container_process)/attr/current" 'skiff-default (enforce)'
  devices_are_confined

  step 'a container is resized in place'
  $kubectl patch pod limited --subresource resize \
    -p '{"spec": {"containers": [{"name": "main", "resources": {"limits": {"cpu": "700m", "memory": "96Mi"}}}]}}'
  until_true 120 'the new memory limit' grep -qx 100663296 "$container/memory.max"
  until_true 120 'the new CPU limit' grep -qx '70000 100000' "$container/cpu.max"
  # systemd then writes what it knows of each unit to the kernel again.
  [ "$driver" != systemd ] || systemctl daemon-reload
  devices_are_confined
  is "$container/memory.max" 100663296
  is "$container/memory.oom.group" 1
  is "$container/cpu.max" '70000 100000'
}

# This shell prefers its own applets to the programs in PATH.
stranger() { /usr/bin/nsenter --net=/run/netns/stranger "$@"; }
stranger_reaches() { stranger busybox nc -w 5 "$1" "$2" </dev/null; }

check_what_a_stranger_reaches() {
  step "with $proxy_mode, a machine that is no node reaches only what is published"
  [ -e /var/run ] || ln -s /run /var/run
  /usr/sbin/ip netns add stranger
  /usr/sbin/ip link add stranger up master "node-$driver" type veth peer name eth0 netns stranger
  printf 'link set eth0 up\naddress add 172.30.0.9/24 dev eth0\nroute add default via 172.30.0.2\n' | stranger /usr/sbin/ip -batch -
  $kubectl create service nodeport limited --tcp 8080 --node-port 30080 --validate=false
  until_true 240 'the node port is reached' stranger_reaches 172.30.0.2 30080

  for target in "$($kubectl get pod limited -o jsonpath='{.status.podIP}'):8080" 10.43.0.10:53 \
    "$($kubectl get service limited -o jsonpath='{.spec.clusterIP}'):8080"; do
    until_true 60 "the node reaches $target" sh -c "busybox nc -w 5 ${target%:*} ${target#*:} </dev/null"
    if stranger_reaches "${target%:*}" "${target#*:}"; then echo "the stranger reaches $target" && return 1; fi
  done

  step "the pod is bound to its port, and the node's br_netfilter leaves other bridges alone"
  nft list table bridge skiff-pod-addresses | grep -q 'jump frames'
  is /sys/class/net/skiff-pods/bridge/nf_call_iptables 1
  is /proc/sys/net/bridge/bridge-nf-call-iptables 0
}

[ "$(pidof systemd)" = 1 ] || [ "$driver" != systemd ]
mkdir -p $data
if [ "$1" = builtin-systemd ]; then
  mount -t ext4 $disk $data
else
  mount -t tmpfs -o size=75% tmpfs $data
  mkdir -p $data/agent/images
  cp /images/busybox.tar $data/agent/images/
fi
if [ "$runtime" = builtin ]; then
  [ -d /sys/kernel/security/apparmor ] || mount -t securityfs securityfs /sys/kernel/security
  ln -s /apparmor_parser /usr/sbin/
fi
ip link add node-$driver type bridge
ip address add 172.30.0.2/24 dev node-$driver
ip link set node-$driver up
cat >/run/kubelet.yaml <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: $driver
systemReserved: {memory: 64Mi}
YAML

step 'the server starts'
setsid skiff server --data-dir $data --node-ip 172.30.0.2 --node-name vm --kubelet-arg config=/run/kubelet.yaml \
  --container-runtime "$runtime" --kube-proxy-arg proxy-mode=$proxy_mode >/run/server.log 2>&1 </dev/null &
until_true 240 'the API server listens' sh -c 'busybox nc -w 5 127.0.0.1 6443 </dev/null 2>/dev/null'
until_true 240 'the API server is ready' answers
step 'the node becomes ready'
$kubectl wait --for=create node/vm --timeout=240s
ready node/vm

step 'a pod with limits runs'
$kubectl apply --validate=false -f - <<'YAML'
apiVersion: v1
kind: Pod
metadata: {name: limited, labels: {app: limited}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: skiff.local/busybox:1.35
    command: [httpd, -f, -p, "8080"]
    resources:
      requests: {cpu: 250m, memory: 32Mi}
      limits: {cpu: 500m, memory: 64Mi}
---
apiVersion: v1
kind: Pod
metadata: {name: greedy}
spec:
  restartPolicy: Never
  containers:
  - name: main
    image: skiff.local/busybox:1.35
    command: [busybox, tail, /dev/zero]
    # runc itself sometimes needs more than 16 MiB to start it.
    resources: {limits: {memory: 48Mi}}
YAML
ready pod/limited
uid=$($kubectl get pod limited -o jsonpath='{.metadata.uid}')
if [ "$driver" = systemd ]; then
  all=/sys/fs/cgroup/kubepods.slice
  group=$all/kubepods-burstable.slice/kubepods-burstable-pod$(echo "$uid" | tr - _).slice
else
  all=/sys/fs/cgroup/kubepods
  group=$all/burstable/pod$uid
fi
[ "$(cat $all/memory.max)" != max ] || { echo 'pods may use what the system reserves'; exit 1; }
read_container_id
limits

check_what_a_stranger_reaches

step 'the kernel ends what takes more memory than its limit'
$kubectl wait --for=jsonpath='{.status.phase}'=Failed pod/greedy --timeout=240s
reason=$(status greedy state.terminated.reason)
[ "$reason" = OOMKilled ] || { echo "greedy ended because of $reason"; exit 1; }

step 'a killed container starts again, within the same limits'
old=$id
kill -9 "$(container_process)"
$kubectl wait --for=jsonpath='{.status.containerStatuses[0].restartCount}'=1 pod/limited --timeout=240s
ready pod/limited
read_container_id
[ "$id" != "$old" ] || { echo "the container is still $old"; exit 1; }
limits

[ "$runtime" != builtin ] || check_builtin_runtime
if [ "$1" = builtin-systemd ]; then
  step 'a power cut has damaged no image'
  check_images_after_power_cut
fi

step 'a container outlives the process of its node'
process=$(container_process)
node=$(pgrep -o -f 'skiff agent')
kill -9 "$node"
until_true 60 'the node process has ended' sh -c "! kill -0 $node 2>/dev/null"
until_true 240 'the node process is started again' pgrep -f 'skiff agent'
$kubectl delete pod greedy --wait --timeout=240s
[ "$(container_process)" = "$process" ] || { echo "process $process is now $(container_process)"; exit 1; }
[ "$(status limited restartCount)" = 1 ] || { echo 'it was started again'; exit 1; }

step 'the group goes with its pod'
$kubectl delete pod limited --wait --timeout=240s
until_true 240 "$group is gone" test ! -e $group

# shellcheck disable=SC1091
. /quota.sh
case $1 in
  builtin-cgroupfs) check_enforced_sizes xfs local ;;
  containerd-cgroupfs) check_enforced_sizes ext4 hostPath ;;
esac
step 'done'
