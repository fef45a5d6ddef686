# shellcheck shell=bash disable=SC2154
# Starts the stock programs (out/upstream, from `make setup-tests`) for the benchmarks. Sourced after machine.sh, by a script that
# has started a machine and set $data to a directory for the cluster's files.

run() { # run LOG PROGRAM FLAG…
  inside setsid "${@:2}" >>"$state/$1.log" 2>&1 </dev/null &
  disown
}
ready() { # ready LOG URL
  wait_for 600 "$1" inside curl -skf --max-time 1 "$2" || { tail -5 "$state/$1.log" >&2; return 1; }
}

start_etcd() { # start_etcd MEMBERS: sets $etcd_endpoints
  local member peers=
  etcd_endpoints=
  for member in $(seq "$1"); do
    peers+=${peers:+,}member-$member=http://127.0.0.$member:2380
    etcd_endpoints+=${etcd_endpoints:+,}http://127.0.0.$member:2379
  done
  for member in $(seq "$1"); do
    run etcd etcd --name "member-$member" --data-dir "$data/etcd-$member" --initial-cluster "$peers" \
      --{listen,initial-advertise}-peer-urls="http://127.0.0.$member:2380" \
      --{listen,advertise}-client-urls="http://127.0.0.$member:2379" --log-level error --quota-backend-bytes 8000000000
  done
  ready etcd http://127.0.0.1:2379/health
}

# CREDENTIALS has the directories tls and cred of a Skiff server. Only its service account key is of a kind that stock refuses.
start_stock_control_plane() { # start_stock_control_plane CREDENTIALS LEADER-ELECT
  local keys=$1/tls cred=$1/cred accounts=$state/accounts.key
  [ -e "$accounts" ] || openssl ecparam -name prime256v1 -genkey -noout -out "$accounts"
  cat >"$state/scheduler.yaml" <<YAML
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
clientConnection: {kubeconfig: $cred/scheduler.kubeconfig, qps: 100000, burst: 100000}
leaderElection: {leaderElect: $2}
YAML
  run kube-apiserver kube-apiserver --etcd-servers "$etcd_endpoints" --secure-port 6443 --advertise-address 172.30.0.2 \
    --authorization-mode Node,RBAC --service-cluster-ip-range 10.43.0.0/16 --client-ca-file "$keys/ca.crt" \
    --tls-cert-file "$keys/server.pem" --tls-private-key-file "$keys/server.pem" \
    --service-account-issuer https://kubernetes.default.svc \
    --service-account-key-file "$accounts" --service-account-signing-key-file "$accounts"
  ready kube-apiserver https://127.0.0.1:6443/readyz
  run kube-controller-manager kube-controller-manager --kubeconfig "$cred/controller-manager.kubeconfig" \
    --use-service-account-credentials --service-account-private-key-file "$accounts" --root-ca-file "$keys/ca.crt" \
    --kube-api-qps 100000 --kube-api-burst 100000 --leader-elect="$2"
  run kube-scheduler kube-scheduler --config "$state/scheduler.yaml"
  ready kube-controller-manager https://127.0.0.1:10257/healthz
  ready kube-scheduler https://127.0.0.1:10259/healthz
}

# Starts the kubelet and kube-proxy on the containerd, CNI configuration and credentials that a Skiff agent has left in $data.
start_stock_node() {
  local one
  # The stock kubelet needs its cgroup in every hierarchy: the one of cgroup v2, or those of v1.
  if [ -e /sys/fs/cgroup/cgroup.procs ]; then
    mkdir -p "/sys/fs/cgroup/skiff-$machine"
  else
    for one in /sys/fs/cgroup/*/cgroup.procs; do mkdir -p "${one%/*}/skiff-$machine"; done
  fi
  # The stock kubelet changes these settings of the whole host; it gets copies.
  for one in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}; do
    cat "/proc/sys/$one" >"$state/sysctl-${one##*/}"
    inside mount --bind "$state/sysctl-${one##*/}" "/proc/sys/$one"
  done
  cat >"$state/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: $data/agent/client-ca.crt}}
clusterDNS: [10.43.0.10]
clusterDomain: cluster.local
cgroupRoot: /skiff-$machine
containerRuntimeEndpoint: unix://$data/agent/containerd/containerd.sock
enforceNodeAllocatable: []
failSwapOn: false
evictionHard: {nodefs.available: 1Mi}
END
  run kubelet kubelet --config "$state/kubelet.yaml" --kubeconfig "$data/agent/kubelet.kubeconfig" --node-ip 172.30.0.2 \
    --root-dir "$state/kubelet" --cert-dir "$state/kubelet/pki"
  run kube-proxy kube-proxy --kubeconfig "$data/agent/kube-proxy.kubeconfig" --cluster-cidr 10.42.0.0/16 --proxy-mode nftables \
    --conntrack-max-per-core 0 --conntrack-min 0 --conntrack-tcp-timeout-established 0s --conntrack-tcp-timeout-close-wait 0s
}

# A node is Ready before its self-test has ended, whose sandboxes would count as idle load.
wait_for_self_test() {
  wait_for 120 "the self-test" test -s "$data/agent/self-test.json"
}

# Stops the machine's Skiff server, agent and DNS daemon, and leaves their containerd running.
stop_skiff() {
  inside pkill --full '^[^ ]+ (agent|server) --data-dir'
  wait_for 30 "the end of Skiff's processes" inside sh -c "! pgrep --full '^[^ ]+ (agent|server) --data-dir'"
  # The agent would have restarted it.
  inside pkill --full '^[^ ]+ dns-daemon --data-dir' || [ $? = 1 ]
  inside nft flush ruleset
}

# Runs a whole stock cluster in place of a Skiff server on containerd. The script must have `k`, its kubectl.
replace_skiff_with_stock() { # replace_skiff_with_stock LEADER-ELECT
  stop_skiff
  start_etcd 1
  start_stock_control_plane "$data/server" "$1"
  k create clusterrolebinding proxies --clusterrole system:node-proxier --group system:nodes >/dev/null
  start_stock_node
}
