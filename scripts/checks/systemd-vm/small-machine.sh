# shellcheck shell=bash disable=SC2034,SC2154 # `run` sources it, and they share variables.
# A server with ten pods on a small machine: a rollout to an image that must be pulled, then a power cut and a cold boot.
# The client and the registry run here, outside the machine.
# shellcheck source=scripts/checks/guest-helpers.sh
. scripts/checks/guest-helpers.sh

STAGE=small_machine
data=$state/credentials
registry=$state/registry
deployments=/apis/apps/v1/namespaces/default/deployments
progress='.status | "\(.observedGeneration) \(.replicas) \(.updatedReplicas) \(.availableReplicas)"'

# The reads and throughput of a card of class A1, with a fifth of its random writes.
disk_limits=$(printf ,throttling.%s iops-read=1500 iops-write=100 bps-read=20000000 bps-write=10000000)
# To the machine, this namespace's loopback is 192.0.2.1.
forwards=$(printf ,hostfwd=tcp:127.0.0.1:%s-192.0.2.10:%s 6443 6443 30080 30080)
network=(-nic "user,model=virtio-net-pci,ipv6=off,net=192.0.2.0/24,host=192.0.2.1$forwards")

digest_of() { echo "sha256:$(sha256sum | cut --characters -64)"; }

# Stores standard input in the registry, and prints its descriptor.
add_blob() { # add_blob MEDIA_TYPE
  local file=$registry/blob digest
  cat >"$file"
  digest=$(digest_of <"$file")
  echo "{\"mediaType\": \"application/vnd.oci.image.$1\", \"digest\": \"$digest\", \"size\": $(stat --format %s "$file")}"
  mv "$file" "$registry/v2/web/blobs/$digest"
}

# The image web:2 has BusyBox and, for its size, kubectl.
start_registry() {
  local root=$registry/root layer config
  rm -rf "$registry"
  mkdir -p "$registry"/v2/web/{blobs,manifests} "$root"/{bin,etc}
  tar --extract --file out/images/busybox.tar --directory "$registry" blobs
  for layer in "$registry"/blobs/sha256/*; do
    [ "$(head --bytes 1 "$layer" | tr -d '\0')" = '{' ] || tar --extract --file "$layer" --directory "$root"
  done
  cp out/bin/kubectl "$root/bin"

  tar --create --file "$registry/layer.tar" --directory "$root" .
  layer=$(gzip --fast <"$registry/layer.tar" | add_blob layer.v1.tar+gzip)
  config=$(jq --null-input --arg id "$(digest_of <"$registry/layer.tar")" \
    '{os: "linux", architecture: "amd64", config: {Env: ["PATH=/bin"]}, rootfs: {type: "layers", diff_ids: [$id]}}' | add_blob config.v1+json)
  jq --null-input --argjson config "$config" --argjson layer "$layer" \
    '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", $config, layers: [$layer]}' >"$registry/v2/web/manifests/2"

  python3 -m http.server --bind 127.0.0.1 --directory "$registry" 5000 &>"$registry/log" &
}

power_on() { # power_on STAGE
  report=$state/$1.report
  exec_machine "$1" >"$report" &
  machine=$!
}

reported() { tr -d '\r' <"$report" | grep "^$1"; }

# Each pod serves its own name, and the Service picks one at random.
wait_until_all_pods_serve() {
  local names=$state/names deadline=$((SECONDS + 600))
  : >"$names"
  until [ "$(sort --unique "$names" | wc --lines)" = 10 ]; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: only these pods serve: $(sort --unique "$names" | xargs)"; return 1; }
    curl --silent --fail --max-time 2 http://127.0.0.1:30080/hostname >>"$names" || sleep 0.5
  done
}

count_reports() { reported memory: | wc --lines; }
has_more_reports_than() { [ "$(count_reports)" -gt "$1" ]; }

check_that_nothing_was_killed() {
  local latest
  eventually has_more_reports_than "$(count_reports)"
  latest=$(reported memory: | tail --lines 1)
  echo "$latest"

  [[ $latest = *'oom_kill: 0,'* ]]
  prints 1 count_generations_of_daemons
  prints "" field /api/v1/events '.items[].reason | select(test("Evict|BackOff|Insufficient"))'
}

count_generations_of_daemons() { reported memory: | grep --only-matching --extended-regexp 'daemons:( [0-9]+){3}' | uniq | wc --lines; }

clean_up() {
  # shellcheck disable=SC2181 # It is the status with which the script ends.
  [ $? = 0 ] || echo "systemd-vm: small_machine failed; see $state/small_machine*.{report,console}" >&2
  jobs -p | xargs --no-run-if-empty kill
  wait
}

trap clean_up EXIT
ip link set lo up
start_registry
cp --sparse=always "$state/base/disk.img" "$state/current.img"

SECONDS=0
step "install with $memory_mib MiB"
power_on small_machine
eventually reported '\(credentials\|failed\)'
prints "" reported failed
reported 'without Skiff'
mkdir -p "$data"
reported credentials | cut --delimiter ' ' --fields 2 | base64 --decode | tar --extract --gzip --directory "$data"
eventually api /readyz

step "run ten pods"
create $deployments '
  metadata: {name: web}
  spec:
    replicas: 10
    selector: {matchLabels: {app: web}}
    template:
      metadata: {labels: {app: web}}
      spec:
        terminationGracePeriodSeconds: 1
        containers: [{name: web, image: "skiff.local/busybox:1.35", command: [httpd, -f, -h, /etc], readinessProbe: {tcpSocket: {port: 80}}}]'
create /api/v1/namespaces/default/services $'metadata: {name: web}\nspec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}'
eventually prints "1 10 10 10" field $deployments/web "$progress"
wait_until_all_pods_serve

step "roll out an image of $(($(stat --format %s "$registry/layer.tar") / 1000000)) MB"
api $deployments/web --request PATCH --header 'Content-Type: application/json-patch+json' \
  --data '[{"op": "replace", "path": "/spec/template/spec/containers/0/image", "value": "registry.example/web:2"}]' >/dev/null
eventually prints "2 10 10 10" field $deployments/web "$progress"
eventually prints 10 field /api/v1/namespaces/default/pods '.items | length'

step "nothing was evicted, killed or restarted"
wait_until_all_pods_serve
check_that_nothing_was_killed
prints "" field /api/v1/events '.items[].reason | select(. == "NodeNotReady")'

step "cut the power"
kill "$machine"
wait "$machine"
powered_on=$SECONDS
power_on small_machine_again
wait_until_all_pods_serve
step "all pods serve $((SECONDS - powered_on)) s after power-on; $(reported init)"
check_that_nothing_was_killed
echo "passed $STAGE"
