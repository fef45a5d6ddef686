# shellcheck shell=sh disable=SC2154
# Sourced by pod.sh: volumes whose StorageClass enforces their size, on a real file system with project quotas.

quota_disk=/quota
quota_image=/data/quota.img
mount_quota_disk() { mount -t "$filesystem" -o "loop,$1" $quota_image $quota_disk; }
unmount_quota_disk() { # As a reboot does: also from the pod's directory, and from a container that is just exiting.
  while mounted=$(grep -m 1 '^/dev/loop' /proc/mounts); do umount "$(echo "$mounted" | cut -d ' ' -f 2)"; done
  until_true 20 'the disk is free' sh -c '! losetup -a | grep -q quota.img'
}
in_writer() { $kubectl exec writer -- sh -c "$1"; }
has_event() { $kubectl get events --field-selector "reason=$1" | grep "$2"; }
has_size() { [ "$(in_writer 'busybox df -k /data' | tail -n 1 | awk '{ print $(NF - 4) }')" = "$1" ]; }
has_no_limits() { ! xfs_quota -f -x -c 'report -p -b -n -N' $quota_disk | awk '$4 != 0' | grep .; }
fills_up_at() { # MIB
  in_writer 'busybox dd if=/dev/zero of=/data/file bs=1M count=64 conv=fsync 2>&1 || true' | grep -i 'quota exceeded\|no space left'
  size=$(in_writer 'busybox du -k /data/file' | cut -f 1)
  echo "$size KiB fit into $1 MiB"
  [ "$size" -le $(($1 * 1024)) ] && [ "$size" -ge $(($1 * 1024 - 2048)) ]
}

check_enforced_sizes() { # FILESYSTEM VOLUME_TYPE
  filesystem=$1
  modprobe -a loop quota_v2 "$filesystem"
  mkdir $quota_disk
  truncate -s 300M $quota_image
  "mkfs.$filesystem" -q $quota_image
  mount_quota_disk rw

  step "a PVC is refused while $filesystem does not enforce quotas"
  $kubectl apply --validate=false -f - <<YAML
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: enforced, annotations: {defaultVolumeType: $2}}
provisioner: rancher.io/local-path
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters: {enforceSize: "true", nodePath: $quota_disk/volumes}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: small}
spec: {storageClassName: enforced, accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: main, image: "skiff.local/busybox:1.35", command: [sleep, "100001"], volumeMounts: [{name: data, mountPath: /data}]}
  volumes: [{name: data, persistentVolumeClaim: {claimName: small}}]
YAML
  until_true 240 'the refusal' has_event ProvisioningFailed "node vm cannot enforce sizes in $quota_disk/volumes: .* $filesystem at $quota_disk, "

  step 'it is provisioned once it does, and its pod cannot write more'
  unmount_quota_disk
  [ "$filesystem" = xfs ] || tune2fs -O project -Q prjquota $quota_image
  mount_quota_disk prjquota
  ready pod/writer
  has_size 8192
  fills_up_at 8
  # The filter against `chattr`: the pod has no seccomp profile.
  [ "$runtime" != builtin ] || in_writer 'busybox grep "^Seccomp:.2" /proc/1/status'

  step 'an expansion raises the limit'
  $kubectl patch pvc small -p '{"spec": {"resources": {"requests": {"storage": "16Mi"}}}}'
  $kubectl wait --for=jsonpath='{.status.capacity.storage}'=16Mi pvc/small --timeout=240s
  has_size 16384
  fills_up_at 16

  if [ "$filesystem" = xfs ]; then
    step 'a running pod is told when quotas are turned off'
    xfs_quota -x -c 'disable -p' $quota_disk
    until_true 240 'the warning' has_event VolumeSizeNotEnforced 'can write beyond the size of PVC small'
  fi

  step 'no container starts after a mount without quotas'
  # The agent is stopped so that it restarts the container only afterwards, as after a reboot.
  agent=$(pgrep -o -f 'skiff agent')
  kill -STOP "$agent"
  kill -9 "$(pgrep -f '^sleep 100001')"
  unmount_quota_disk
  mount_quota_disk rw
  kill -CONT "$agent"
  until_true 240 'the reason' has_event Failed "cannot enforce the size of $quota_disk/volumes/skiff-volumes/pvc-.* with the option prjquota"
  if pgrep -f '^sleep 100001'; then return 1; fi
  unmount_quota_disk
  mount_quota_disk prjquota
  until_true 240 'the container runs again' has_size 16384

  step 'a deleted volume keeps its project until it is purged'
  if has_no_limits; then return 1; fi
  volume=$($kubectl get pvc small -o jsonpath='{.spec.volumeName}')
  $kubectl delete pod/writer pvc/small --timeout=240s
  $kubectl wait --for=delete "pv/$volume" --timeout=240s
  if has_no_limits; then return 1; fi
  id=$(basename "$(dirname "$(find $quota_disk -path '*/.deleted/*/record.json')")")
  $kubectl annotate nodes --all "purge.local-path.skiff.dev/$id=wanted"
  until_true 240 'its project is released' has_no_limits
}
