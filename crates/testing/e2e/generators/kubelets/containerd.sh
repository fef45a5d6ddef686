#!/bin/sh
# The default runtime behind the CRI proxy; docs/development/comparisons.md says what a replacement must do.
set -eu
directory=$1
cat >"$directory/config.toml" <<END
version = 2
root = "$directory/root"
state = "$directory/state"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[grpc]
address = "$directory/cri.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "images.test/pause:1"
restrict_oom_score_adj = true
netns_mounts_under_state_dir = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "$directory/cni"
conf_dir = "$directory/cni"
END
# ctr waits for the socket, but not long enough on a busy machine.
(
  for _ in 1 2 3 4 5 6; do
    ctr --address "$directory/cri.sock" --namespace k8s.io images import "$directory/images.tar" && break
    sleep 1
  done
) &
exec containerd --config "$directory/config.toml" --log-level warn
