# What an administrator has ready before kubeadm comes.
#   sh kubeadm.sh images PROGRAM FOLDER              FOLDER/images.tar with every image that kubeadm asks for, all of them PROGRAM
#   sh kubeadm.sh machine FOLDER PROGRAM PODS FILE…  containerd with a network for PODS and the images in these files, and a
#                                                    unit that runs the kubelet once kubeadm has configured it; all in FOLDER
set -eu

images() {
  program=$1 folder=$2 root=$2/root
  libraries=$root/lib/x86_64-linux-gnu
  mkdir -p "$root/usr/local/bin" "$libraries" "$root/lib64" "$root/tmp"
  strip -o "$root/usr/local/bin/skiff" "$program"
  for name in kube-apiserver kube-controller-manager kube-scheduler kube-proxy; do
    ln -s skiff "$root/usr/local/bin/$name"
  done
  for tool in nft ip conntrack busybox; do cp -L "$(command -v $tool)" "$root/usr/local/bin/"; done
  for file in "$root"/usr/local/bin/*; do ldd "$file" 2>/dev/null | awk '$2 == "=>" && $3 { print $3 }'; done |
    sort -u | xargs cp -L -t "$libraries"
  cp -L /lib64/ld-linux-x86-64.so.2 "$root/lib64/"
  tar -C "$root" -cf "$folder/layer.tar" .
  sum=$(sha256sum "$folder/layer.tar" | cut -d ' ' -f 1)
  for image in program pause; do
    entry=$([ $image = pause ] && echo '["busybox", "sleep", "1000000"]' || echo '[]')
    printf '{"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/usr/local/bin"], "Entrypoint": %s},
      "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' "$entry" "$sum" >"$folder/$image.json"
  done
  version=v1.34.3
  cat >"$folder/manifest.json" <<END
[{"Config": "program.json", "Layers": ["layer.tar"], "RepoTags": ["skiff.local/kube-apiserver:$version",
  "skiff.local/kube-controller-manager:$version", "skiff.local/kube-scheduler:$version", "skiff.local/kube-proxy:$version"]},
 {"Config": "pause.json", "Layers": ["layer.tar"], "RepoTags": ["skiff.local/pause:3.10.1"]}]
END
  tar -C "$folder" -cf "$folder/images.tar" manifest.json program.json pause.json layer.tar
}

machine() {
  folder=$1 program=$2 pods=$3
  shift 3
  mkdir -p "$folder/etc" "$folder/lib" "$folder/cni" "$folder/bin" /etc/kubernetes /var/lib/kubelet
  mount --bind "$folder/etc" /etc/kubernetes
  mount --bind "$folder/lib" /var/lib/kubelet
  ln -s "$program" "$folder/bin/kubelet"
  cat >"$folder/cni/10-bridge.conflist" <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
 "ipam": {"type": "host-local", "dataDir": "$folder/addresses", "ranges": [[{"subnet": "$pods"}]],
          "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
  cat >"$folder/containerd.toml" <<END
version = 2
root = "$folder/containerd/root"
state = "$folder/containerd/state"
[grpc]
address = "$folder/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
restrict_oom_score_adj = true
sandbox_image = "skiff.local/pause:3.10.1"
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "$folder/cni"
END
  setsid containerd --config "$folder/containerd.toml" >"$folder/containerd.log" 2>&1 </dev/null &
  until ctr --address "$folder/containerd.sock" version >/dev/null 2>&1; do sleep 0.1; done
  for file; do ctr --address "$folder/containerd.sock" --namespace k8s.io images import "$file"; done
  setsid sh "$0" unit "$folder" >"$folder/kubelet.log" 2>&1 </dev/null &
}

# As kubeadm's packages have it for systemd.
unit() {
  until [ -f /var/lib/kubelet/kubeadm-flags.env ] && [ -f /var/lib/kubelet/config.yaml ]; do sleep 0.1; done
  . /var/lib/kubelet/kubeadm-flags.env
  while :; do
    # shellcheck disable=SC2086
    "$1/bin/kubelet" --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \
      --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS || true
    sleep 1
  done
}

"$@"
