# shellcheck shell=bash disable=SC2154
# The loads of scripts/bench-node that compare container runtimes: pulls and exec probes. They use its functions and variables.

registry=127.0.0.1:5000

start_registry() {
  cat >"$state/registry.yaml" <<END
{version: 0.1, storage: {filesystem: {rootdirectory: "$scratch/registry"}}, http: {addr: "$registry"}}
END
  run registry docker-registry serve "$state/registry.yaml"
  ready registry "http://$registry/v2/"
}

# Two layers of real software: thousands of small files, and a few large programs.
push_large_image() { # push_large_image COMPRESSION
  [ ! -d "$scratch/registry/docker/registry/v2/repositories/large-$1" ] || return 0

  tar --create --file "$scratch/files.tar" --directory out clients
  tar --create --file "$scratch/programs.tar" --directory out/upstream/bin kubelet kube-apiserver
  # The first copy compresses. Copied straight to the registry, the layers might be reused in the other format.
  skopeo copy --quiet --dest-compress-format "$1" "tarball:$scratch/files.tar:$scratch/programs.tar" "oci:$scratch/$1"
  inside skopeo copy --quiet --preserve-digests --dest-tls-verify=false "oci:$scratch/$1" "docker://$registry/large-$1:1"

  inside skopeo inspect --raw --tls-verify=false "docker://$registry/large-$1:1" | grep -q "tar+$1" ||
    { echo "bench-node: the image is not compressed with $1" >&2; return 1; }
  sync
}

pull_event() { k get events --field-selector reason=Pulled -o 'jsonpath={.items[0].message}' | grep 'Successfully pulled'; }

# The pod's container cannot start, which does not matter.
measure_pull() { # measure_pull COMPRESSION
  local before seconds
  start_registry
  push_large_image "$1"

  before=$(node_cpu)
  k run large --image "$registry/large-$1:1" --restart Never --command -- /absent >/dev/null
  wait_for 300 "the pull" pull_event
  figure "$1 pull: CPU" "$(ratio $(($(node_cpu) - before)) 1000)" s

  seconds=$(pull_event | sed -E 's/.* in ([0-9.]+)s \(.*/\1/')
  [[ $seconds =~ ^[0-9.]+$ ]] || { echo "bench-node: unexpected duration in: $seconds" >&2; return 1; }
  figure "$1 pull: time" "$(ratio "$seconds" 1)" s
}

# Each probe appends a byte to a file, so that the probes that really ran are counted.
measure_probes() { # measure_probes SECCOMP-TYPE
  local counter=$state/probes-$1 before probes_before
  : >"$counter"
  k apply -f - >/dev/null <<END
apiVersion: apps/v1
kind: Deployment
metadata: {name: probed}
spec:
  replicas: 10
  selector: {matchLabels: {app: probed}}
  template:
    metadata: {labels: {app: probed}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {seccompProfile: {type: $1}}
      containers:
        - name: main
          image: skiff.local/busybox:1.35
          command: [sleep, "3600"]
          readinessProbe: {exec: {command: [sh, -c, "echo >>/counter"]}, periodSeconds: 1, timeoutSeconds: 5}
          volumeMounts: [{name: counter, mountPath: /counter}]
      volumes: [{name: counter, hostPath: {path: "$counter"}}]
END
  k rollout status deployment/probed --timeout 300s >/dev/null

  before=$(node_cpu)
  probes_before=$(stat -c %s "$counter")
  sleep "$rest"
  figure "exec probe, seccomp $1: CPU" "$(ratio $(($(node_cpu) - before)) $(($(stat -c %s "$counter") - probes_before)))" ms

  k delete deployment probed --cascade=foreground >/dev/null
}
