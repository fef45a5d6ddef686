#!/usr/bin/env bash
# A cluster from kind's file on a company's laptop: its settings change, its images come and go, and its data stays.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

user mkdir data later cas
printf 'nameserver 127.0.0.1\nsearch corp.test\n' >resolv.conf
mount --bind resolv.conf /etc/resolv.conf
# A proxy that only logs, and a registry that only has a certificate.
python3 -u -m http.server --bind 127.0.0.1 3128 >proxy.log 2>&1 &
user openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout cas/key.pem -out cas/ca.pem -subj /CN=corp \
  -addext subjectAltName=DNS:host.skiff.internal -addext basicConstraints=CA:FALSE
python3 -u - >registry.log 2>&1 <<'PYTHON' &
import http.server, ssl
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("cas/ca.pem", "cas/key.pem")
server = http.server.HTTPServer(("127.0.0.1", 5443), http.server.SimpleHTTPRequestHandler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
PYTHON

printf 'FROM busybox:1.35\nCOPY version /version\n' >Dockerfile
build() { echo "version $2" >version && user docker build -t "$1" .; }
build app:dev 1
says "nodes[0].image has no effect" user HTTPS_PROXY=http://localhost:3128 SSL_CERT_DIR=cas \
  skiff cluster create --config - --subnet 10.99.0.0/24 --loopback-port 5443 --image app:dev <<'YAML'
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
name: work
networking: {podSubnet: 10.244.0.0/16, serviceSubnet: 10.96.0.0/16}
nodes:
- {role: control-plane, image: some/node}
- role: worker
  labels: {tier: data}
  extraMounts: [{hostPath: ./data, containerPath: /mnt/data}]
  extraPortMappings: [{hostPort: 8080, containerPort: 80}]
YAML
says 10.99.0.3 kubectl get nodes -l tier=data -o wide
cluster exec node-1 -- test ! -e /mnt/data
cluster exec node-1 -- sh -c '! grep -r PRIVATE /var/lib/skiff/machine-cas'

# A reloaded image replaces the earlier one.
build app:dev 2
says '2 of 2 nodes of cluster "work"' cluster load-image app:dev
[ "$(cluster images | grep -c node-1,node-2)" = 1 ]
kubectl create -f - <<'YAML'
apiVersion: v1
kind: Pod
metadata: {name: db, labels: {app: db}}
spec:
  nodeSelector: {tier: data}
  containers:
  - name: db
    image: app:dev
    command: [sh, -c, "trap 'echo saved >>/data/log; exit' TERM; httpd -f -h / & wait"]
    lifecycle: {preStop: {exec: {command: [sh, -c, "echo hook >>/data/log"]}}}
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, hostPath: {path: /mnt/data}}]
YAML
kubectl expose pod db --port 80 --type LoadBalancer
eventually says "version 2" fetch localhost:8080/version
says corp.test fetch localhost:8080/etc/resolv.conf
refuses "delete its pod first" cluster remove-image app:dev

kubectl run proxied --image registry.test/app:1
kubectl run trusted --image host.skiff.internal:5443/app:1
eventually grep -q "CONNECT registry.test" proxy.log
eventually grep -q /v2/ registry.log
kubectl delete pod proxied trusted --wait=false

# Ports change while pods keep running. Only the second node has the UDP port.
refuses "port 3128 is in use" cluster update --port 3128:80
says 'updated cluster "work"' cluster update --remove-port 8080 --port 8079-8081:78-80 --port 7000:7001/udp
eventually says "version 2" fetch localhost:8081/version
[ ! -e data/log ]
cluster exec node-2 -- python3 -c '
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 7001))
while True:
    server.sendto(*server.recvfrom(99))' >/dev/null 2>&1 &
echoes() { { echo datagram >&3 && timeout 2 head -n 1 <&3; } 3<>/dev/udp/127.0.0.1/7000; }
eventually says datagram echoes

# Pods save their data at a stop. What changes meanwhile holds as soon as `start` returns.
says 'stopped node-1, node-2 of cluster "work"' cluster stop
[ "$(cat data/log)" = $'hook\nsaved' ]
says "already stopped" cluster stop
build tool:1 3
says "import it when they start" cluster load-image tool:1
cluster update --volume later:/mnt/later --registry 5001 --kubelet-arg max-pods=42
cluster start
says localhost:5001 kubectl -n kube-public get configmap local-registry-hosting -o yaml
cluster exec node-1 -- test -d /mnt/later
says "removed docker.io/library/tool:1" cluster remove-image tool:1
[ "$(cluster exec node-2 -- ls /var/lib/skiff/agent/images | wc -l)" = 1 ]
says "42 42" kubectl get nodes -o 'jsonpath={..capacity.pods}'
eventually says saved fetch localhost:8081/data/log

# A change with which a node does not start is taken back.
refuses no-such-flag cluster update --agent-arg no-such-flag
[[ $(cluster update) != *no-such-flag* ]]
eventually says saved fetch localhost:8081/data/log

# k3d's names reach nodes and pods, and that of the registry is one for images. A mounted registries.yaml still applies.
echo 'mirrors: {mounted.test: {endpoint: [nas.test]}}' >mirrors.yaml
cluster update --config - <<'YAML'
kind: Simple
apiVersion: k3d.io/v1alpha5
agents: 1
volumes: [{volume: ./mirrors.yaml:/etc/skiff/registries.yaml, nodeFilters: [all]}]
hostAliases: [{ip: 192.0.2.5, hostnames: [nas.test]}]
registries: {create: {name: images.test, hostPort: "5001"}}
options: {k3s: {extraArgs: [
  {arg: --cluster-cidr=10.244.0.0/16, nodeFilters: [server:0]}, {arg: --service-cidr=10.96.0.0/16, nodeFilters: [server:0]}]}}
YAML
says 192.0.2.5 cluster exec node-2 -- getent hosts nas.test
says mounted.test cluster exec node-2 -- cat /run/skiff/registries.yaml
skopeo --insecure-policy copy --quiet --dest-tls-verify=false oci-archive:out/images/busybox.tar docker://localhost:5001/tool:1
kubectl run names --image images.test:5001/tool:1 -- sh -c 'nslookup nas.test; wget -q -O - http://images.test:5000/v2/_catalog'
eventually says '["tool"]' kubectl logs names
says 192.0.2.5 kubectl logs names
says '"registries": "(hidden)"' cluster create other --dry-run --config - <<'YAML'
{kind: Simple, apiVersion: k3d.io/v1alpha5, registries: {config: "configs: {a: {auth: {username: u, password: p}}}\n"}}
YAML

cluster delete work
assert_nothing_is_left
