#!/usr/bin/env bash
# The stock programs in k3s's directories, and stand-ins for its unit and k3s-killall.sh. Only for a test's own machine.
#   k3s.sh install IMAGE-ARCHIVE | start | killall
# STOCK is the directory of the programs, PKI that of the certificates, and CGROUP the parent of the pods' cgroups.
set -euo pipefail
data=/var/lib/rancher/k3s
socket=/run/k3s/containerd/containerd.sock

run() {
  setsid "$@" >>"/var/log/k3s-$(basename "$1").log" 2>&1 </dev/null &
  echo $! >>/run/k3s/pids
}

retry() {
  for _ in $(seq 600); do
    if "$@" >/dev/null 2>&1; then return; fi
    sleep 0.2
  done
  "$@"
}

pause_image() (
  cd "$(mktemp -d -p $data)"
  tar -C "$(dirname "$(command -v busybox)")" -chf layer.tar busybox
  printf '{"architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/busybox", "sleep", "1000000"]},
    "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' "$(sha256sum layer.tar | cut -d ' ' -f 1)" >config.json
  echo '[{"Config": "config.json", "Layers": ["layer.tar"], "RepoTags": ["skiff.local/pause:1"]}]' >manifest.json
  tar -cf - manifest.json config.json layer.tar
)

install() {
  mkdir -p /etc/rancher/k3s $data/{agent/etc/cni,server/db,storage}
  cp "$PKI/admin.kubeconfig" /etc/rancher/k3s/k3s.yaml
  openssl pkey -in "$PKI/sa.key" -pubout -out "$PKI/sa.pub"
  cat >$data/agent/etc/cni/10-flannel.conflist <<END
{"cniVersion": "1.0.0", "name": "cbr0", "plugins": [{"type": "bridge", "bridge": "cni0", "isGateway": true,
 "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.42.0.0/24"}]]}}]}
END
  cat >$data/agent/etc/containerd.toml <<END
version = 2
root = "$data/agent/containerd"
state = "/run/k3s/containerd"
[grpc]
address = "$socket"
[plugins."io.containerd.grpc.v1.cri"]
restrict_oom_score_adj = true
sandbox_image = "skiff.local/pause:1"
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$data/agent/etc/cni"}
END
  cat >$data/agent/etc/kubelet.yaml <<END
---
{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, cgroupDriver: cgroupfs, cgroupRoot: "$CGROUP",
 authentication: {x509: {clientCAFile: "$PKI/ca.crt"}}, authorization: {mode: AlwaysAllow}, enforceNodeAllocatable: [],
 failSwapOn: false, evictionHard: {nodefs.available: 1Mi}, imageGCHighThresholdPercent: 100, nodeStatusUpdateFrequency: 2s,
 providerID: "k3s://server-1", containerRuntimeEndpoint: "unix://$socket"}
END

  start
  pause_image | ctr --address $socket --namespace k8s.io images import -
  ctr --address $socket --namespace k8s.io images import "$1"
}

start() {
  mkdir -p /run/k3s
  find /sys/fs/cgroup -maxdepth 2 -name cgroup.procs -printf "%h$CGROUP\n" | xargs mkdir -p
  run containerd --config $data/agent/etc/containerd.toml
  run etcd --data-dir $data/server/db/etcd --listen-client-urls http://127.0.0.1:2379 \
    --advertise-client-urls http://127.0.0.1:2379 --listen-peer-urls http://127.0.0.1:2380
  printf -- '---\n{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata, users: [kubernetes-admin]}]}' >/run/k3s/audit.yaml
  run "$STOCK/kube-apiserver" --etcd-servers http://127.0.0.1:2379 --advertise-address 172.30.0.11 \
    --tls-cert-file "$PKI/apiserver.crt" --tls-private-key-file "$PKI/apiserver.key" --client-ca-file "$PKI/ca.crt" \
    --service-cluster-ip-range 10.43.0.0/16 --service-account-issuer https://kubernetes.default.svc.cluster.local \
    --service-account-signing-key-file "$PKI/sa.key" --service-account-key-file "$PKI/sa.pub" \
    --kubelet-client-certificate "$PKI/kubelet-client.crt" --kubelet-client-key "$PKI/kubelet-client.key" \
    --kubelet-preferred-address-types InternalIP --authorization-mode Node,RBAC --disable-admission-plugins TaintNodesByCondition \
    --audit-policy-file /run/k3s/audit.yaml --audit-log-path /var/log/k3s-audit.log
  retry kubectl --kubeconfig /etc/rancher/k3s/k3s.yaml get --raw /readyz
  retry ctr --address $socket version

  run "$STOCK/kube-scheduler" --kubeconfig "$PKI/scheduler.kubeconfig" --leader-elect=false --secure-port 0
  run "$STOCK/kube-controller-manager" --kubeconfig "$PKI/controller-manager.kubeconfig" --leader-elect=false --secure-port 0 \
    --root-ca-file "$PKI/ca.crt" --service-account-private-key-file "$PKI/sa.key" --use-service-account-credentials \
    --controllers '*,-nodelifecycle' --allocate-node-cidrs --cluster-cidr 10.42.0.0/16 --kube-api-qps 500 --kube-api-burst 500
  run "$STOCK/kubelet" --config $data/agent/etc/kubelet.yaml --kubeconfig "$PKI/server-1.kubeconfig" --node-ip 172.30.0.11
}

descendants() {
  echo "$1"
  for child in $(pgrep --parent "$1"); do descendants "$child"; done
}

kill_all() {
  for pid; do
    # A probe's process may have ended meanwhile.
    kill -9 "$pid" 2>/dev/null || true
  done
  for pid; do retry test ! -e "/proc/$pid"; done
}

killall() {
  local pids
  mapfile -t pids </run/k3s/pids
  kill_all "${pids[@]}"
  mapfile -t pids < <(for shim in $(pgrep --full "containerd-shim.*$socket"); do descendants "$shim"; done)
  kill_all "${pids[@]}"

  awk '$2 ~ "^/(run/k3s|var/lib/kubelet|run/netns/cni-)" { print $2 }' /proc/mounts | tac | xargs --no-run-if-empty -n 1 umount
  [ ! -e /proc/sys/net/ipv4/conf/cni0 ] || ip link delete cni0
  rm -rf /run/k3s /run/netns/cni-* /var/lib/cni
}

"$@"
