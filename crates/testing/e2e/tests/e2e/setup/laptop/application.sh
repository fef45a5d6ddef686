#!/usr/bin/env bash
# An ordinary user's cluster from a file, through its whole life.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

user mkdir .kube site shared
echo "from the laptop" | user tee site/index.html
user tee .kube/config original-config <<'YAML'
# Not Skiff's.
clusters:
- {name: work, cluster: {server: "https://127.0.0.1:1"}}
contexts:
- {name: shop, context: {cluster: work}}
users: []
current-context: shop
YAML
user tee cluster.yaml <<'YAML'
name: shop
nodes: 1
images: [out/images/nginx.tar]
ports: [8080:80]
volumes: [site:/mnt/site:ro, shared:/mnt/shared]
registry: 5001
serverArgs: [node-label=role=first]
agentArgs: [node-label=role=other]
kubeletArgs: [max-pods=42]
YAML
says 'context is now "skiff-shop"' cluster create --config cluster.yaml
says "node-2 is ready" cluster add-node
says "first other 42 42" user skiff kubectl get nodes -o 'jsonpath={..labels.role} {..capacity.pods}'
# A nearly full disk evicts nothing.
settings=$(kubectl get --raw /api/v1/nodes/node-2/proxy/configz)
[[ $settings == *memory.available* && $settings != *nodefs* && $settings != *imagefs* ]]

# nginx changes its user. It runs on the added node, and is reached through the published port.
kubectl create -f - <<'YAML'
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: node-2
  securityContext: {fsGroup: 2000, seccompProfile: {type: RuntimeDefault}}
  containers:
  - name: web
    image: skiff.local/nginx:1.22
    resources: {limits: {memory: 128Mi}}
    volumeMounts:
    - {name: site, mountPath: /usr/share/nginx/html}
    - {name: node, mountPath: /node}
  volumes:
  - {name: site, hostPath: {path: /mnt/site}}
  - {name: node, hostPath: {path: /}}
YAML
kubectl expose pod web --port 80 --type LoadBalancer
eventually says "from the laptop" fetch localhost:8080
kubectl exec web -- touch /node/{mnt/shared,srv,etc,usr/libexec}/written-by-pod
[ "$(stat -c %U shared/written-by-pod)" = ann ]
for directory in /srv /etc /usr/libexec; do
  [ ! -e $directory/written-by-pod ]
  cluster exec node-1 -- test ! -e $directory/written-by-pod
done
cluster exec node-1 -- test ! -e srv/ann
refuses "Read-only" kubectl exec web -- touch /usr/share/nginx/html/new

# Images from each source. All have one tag, and the last one wins.
printf 'FROM busybox:1.35\nCOPY version /version\n' >Dockerfile
build() { echo "version $2" >version && user "$1" build -t app:dev .; }
output_of() { # output_of POD NODE IMAGE COMMAND...
  kubectl run "$1" --image "$3" --restart Never --overrides "{\"spec\": {\"nodeName\": \"$2\"}}" -- "${@:4}" &&
    kubectl wait "pod/$1" --for jsonpath=.status.phase=Succeeded --timeout 90s && kubectl logs "$1"
}
build podman 1
says "from podman" cluster load-image app:dev
build docker 2
user docker save app:dev | zstd | says "loaded docker.io/library/app:dev" cluster load-image -
says "version 2" output_of second node-1 app:dev cat /version
build docker 3
user docker save app:dev | gzip >app.tgz
cluster load-image app.tgz
[ "$(cluster exec node-2 -- ls /var/lib/skiff/agent/images | wc -l)" = 2 ]
refuses "No such image: typo:latest" cluster load-image typo
refuses "not an image archive" cluster load-image Dockerfile
head -c 9000 app.tgz | refuses "cannot load standard input" cluster load-image -

# The registry, with skopeo as its client.
skopeo --insecure-policy copy --quiet --dest-tls-verify=false oci-archive:out/images/nginx.tar docker://localhost:5001/team/tool:1
says '"tags":["1"]' fetch localhost:5001/v2/team/tool/tags/list
says "from the laptop" output_of pushed node-1 localhost:5001/team/tool:1 wget -q -O - http://web
refuses 400 fetch --data text "localhost:5001/v2/a/blobs/uploads/?digest=sha256:0"
refuses 403 fetch --header "Host: rebound.example" localhost:5001/v2/

# Mistakes.
refuses "one of: shop" cluster kubectl --name shpo get nodes
says "nothing was deleted" cluster delete
refuses "port 8080 is in use" cluster create other --port 8080:80
refuses "already exists" cluster create shop
refuses "no-such-flag" cluster create other --nodes 1 --server-arg no-such-flag
refuses "runs the control plane" cluster remove-node node-1
refuses "belongs to user" env -u SUDO_UID out/bin/skiff cluster start --data-dir .local/share/skiff/clusters

# At the next start, the rules of this many Services need a larger netlink buffer, which only root may force.
seq 50 | sed 's/.*/{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s&"}, "spec": {"ports": [{"port": 80}]}}/' |
  kubectl create -f - >/dev/null

# While it is stopped, another program takes the API server's port.
cluster stop
refuses 'is stopped; run' user skiff kubectl get nodes
refuses 'is stopped; run' user skiff why
busybox httpd -p "127.0.0.1:$(cat .local/share/skiff/clusters/shop/port)" -h site
cluster start
eventually says "from the laptop" fetch localhost:8080
eventually kubectl exec web -- sh -c 'test -e /node/srv/written-by-pod'

cluster remove-node node-2
refuses NotFound kubectl get pod web
cluster add-node
says "version 3" output_of third node-2 app:dev cat /version

cluster delete shop
assert_nothing_is_left
cmp .kube/config original-config
[ -e shared/written-by-pod ]
