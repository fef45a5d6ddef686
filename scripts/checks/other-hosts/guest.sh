#!/usr/bin/env bash
# Runs in the machine after each boot, and calls the function that ends the kernel's command line.
set -eEuo pipefail
export HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin
STAGE=$(sed 's/.*STAGE=//' /proc/cmdline)
# shellcheck source=scripts/checks/guest-helpers.sh
. /test/guest-helpers.sh

node=/api/v1/nodes/debian
pods=/api/v1/namespaces/default/pods
true_conditions='[.status.conditions[] | select(.status == "True").type] | join(" ")'

power_off() {
  sync
  # Setting the terminal waits until its output is sent.
  stty --file /dev/console onlcr
  busybox poweroff -f
}

report_failure() {
  [ "$BASH_SUBSHELL" = 0 ] || return
  set +e
  echo "failed at lines ${BASH_LINENO[*]}: $1"
  tail --lines 20 /var/log/skiff-server.log $data/agent/agent.log
  power_off
}
trap 'report_failure "$BASH_COMMAND"' ERR

fails_with() { # fails_with TEXT COMMAND…
  if "${@:2}" 2>&1 | tee /root/output; then return 1; fi
  grep --quiet --fixed-strings -e "$1" /root/output
}

connect_network() {
  ip link set lo up
  ip link add lan0 up type dummy
  ip address add 192.0.2.10/24 dev lan0
  ip route add default via 192.0.2.1
}

create_pod() { # create_pod NAME SCRIPT
  eventually create $pods "
    metadata: {name: $1, labels: {app: $1}}
    spec:
      restartPolicy: Never
      securityContext: {seccompProfile: {type: RuntimeDefault}}
      volumes: [{name: srv, hostPath: {path: /srv, type: DirectoryOrCreate}}]
      containers:
        - {name: main, image: 'skiff.local/busybox:1', command: [/bin/sh, -ec, '$2'], resources: {limits: {memory: 64Mi}},
           volumeMounts: [{name: srv, mountPath: /srv}]}"
}

pod_succeeds() { # pod_succeeds NAME SCRIPT
  create_pod "$@"
  eventually prints true field "$pods/$1" '.status.phase | . == "Succeeded" or . == "Failed"'
  api "$pods/$1/log"
  prints Succeeded field "$pods/$1" .status.phase
}

try_workloads() {
  step "a pod reaches a Service by its name"
  create_pod web 'trap "touch /srv/terminated; exit" TERM; httpd -f -h /etc & wait'
  create /api/v1/namespaces/default/services $'metadata: {name: web}\nspec: {selector: {app: web}, ports: [{port: 80}]}'
  pod_succeeds client 'until wget -qO- web/hostname; do sleep 1; done'

  step "a NetworkPolicy admits one pod and keeps another out"
  create /apis/networking.k8s.io/v1/namespaces/default/networkpolicies '
    metadata: {name: web}
    spec: {podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: {matchLabels: {app: friend}}}]}]}'
  pod_succeeds friend 'wget -qO- web/hostname'
  pod_succeeds stranger '! timeout 5 wget -qO- web/hostname'
}

without_memory_cgroup() {
  step "a panic stays contained"
  /test/skiff check-panics

  step "restore a snapshot from x86-64"
  /test/skiff snapshot restore /test/snapshot
  install -D --target-directory $data/agent/images /test/busybox.tar

  step "the installation names the remedy, and the node gets no pods"
  fails_with cgroup_enable=memory /test/skiff install server
  eventually prints PodsCannotStart field $node "$true_conditions"
  prints x86-64 field /api/v1/namespaces/default/secrets/origin '.data.from | @base64d'
  rc-service skiff-server stop
}

after_the_remedy() {
  local web cipher=AES
  step "the service has started by itself"
  eventually prints Ready field $node "$true_conditions"
  grep --quiet --word-regexp aes /proc/cpuinfo || cipher=CHACHA20
  api /readyz --verbose 2>&1 | grep "SSL connection using.*$cipher"
  try_workloads

  step "installing again passes the self-test, and restarts no container"
  web=$(pgrep --full '^httpd')
  skiff install server | tee /root/output
  grep --quiet "ok .* a second pod" /root/output
  prints web skiff kubectl exec web -- /bin/busybox hostname
  prints "$web" pgrep --full '^httpd'

  step "a shutdown stops the pods gracefully"
  test ! -e /srv/terminated
  openrc shutdown
  test -e /srv/terminated

  step "uninstall"
  openrc boot
  skiff uninstall --delete-data
  prints "" find /etc /var/lib /var/log /usr/local -name '*skiff*'
}

# As in LXC without systemd, the root of the visible cgroups has processes, and is not the real root.
system_container() {
  echo +cpu +cpuset +io +memory +pids >/sys/fs/cgroup/cgroup.subtree_control
  mkdir /sys/fs/cgroup/container
  echo $$ >/sys/fs/cgroup/container/cgroup.procs
  install -D --target-directory $data/agent/images /test/busybox.tar

  step "a pod gets its memory limit"
  unshare --cgroup --mount --propagation slave sh -ec \
    'umount /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; exec /test/skiff server' &>/var/log/skiff-server.log &
  pod_succeeds limited 'grep 67108864 /sys/fs/cgroup/memory.max'
}

restricted_host() {
  systemctl --version | sed -n 1p
  sysctl kernel.apparmor_restrict_unprivileged_unconfined=1
  eventually firewall-cmd --state

  step "the installation finds that firewalld drops the pods' packets"
  # This machine's other packages are not in RPM's database.
  rpm --install --nodeps /test/*.rpm
  install -D --target-directory $data/agent/images /test/busybox.tar
  fails_with "a pod does not reach DNS" skiff install server
  test ! -e /usr/local/bin/skiff
  eventually prints "PodNetworkProblem Ready" field $node "$true_conditions"

  step "the printed remedy works"
  local remedy
  remedy=$(sed -n 's/.*Admit them: //p' /root/output)
  # In emulation, a reload can outlast firewall-cmd's wait for the reply. It still finishes, or the node keeps its condition.
  sh -exc "$remedy" &>/root/output || grep "Did not receive a reply" /root/output || { cat /root/output; false; }
  eventually prints Ready field $node "$true_conditions"
  try_workloads

  step "a container signals its child, also after its profile was unloaded"
  # shellcheck disable=SC2016 # The pod's shell expands it.
  local script='grep skiff-default /proc/self/attr/apparmor/current; sleep 50 & kill $!; sh -c "echo hook >/proc/1/fd/1"'
  pod_succeeds signals "$script"
  printf skiff-default >/sys/kernel/security/apparmor/.remove
  pod_succeeds signals-again "$script"

  step "upgrade and remove the package"
  local server
  server=$(systemctl show --value --property MainPID skiff-server)
  rpm --upgrade --replacepkgs --nodeps /test/*.rpm
  test ! -e "/proc/$server"
  skiff snapshot list | grep upgrade
  fails_with "still uses this package" rpm --erase skiff
  skiff uninstall
  rpm --erase skiff
}

step "$(uname --kernel-release --machine), $(grep --max-count 1 KernelPageSize /proc/self/smaps | tr -s ' '), $(nft --version)"
connect_network
"$STAGE"
echo "passed $STAGE"
power_off
