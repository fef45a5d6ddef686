#!/usr/bin/env bash
# A job in CI: the action's script with kind's file, the project's own CNI plugin, and logs that can be published.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

user mkdir -p action/.ci runner
cp "$repository"/{install.sh,Cargo.toml} action
cp "$repository/.ci/action" action/.ci
action() {
  user RUNNER_TEMP=/srv/ann/runner GITHUB_PATH=runner/path GITHUB_ENV=runner/env GITHUB_OUTPUT=runner/output \
    GITHUB_SERVER_URL=file:///missing ACTION_REPOSITORY=owner/skiff "$@" action/.ci/action
}

refuses "only lowercase letters" action $'INPUT_NAME=a\nPATH=b'
refuses "failed to download file:///missing/owner/skiff/releases/download/v$("$SKIFF_BINARY" --version | sed 's/.*skiff-//')/" action

# A cluster that does not start is kept for its logs. Without its API server, only Skiff's own are safe.
refuses "keeping cluster" action INPUT_BINARY=out/bin/skiff INPUT_NAME=broken INPUT_ARGS=$'--no-internet\n--server-arg no-such-flag'
says "left out the objects and the containers' logs" cluster export-logs --name broken
grep -q no-such-flag skiff-logs-broken/node-1/skiff.log
cluster delete broken

echo '{kind: Cluster, apiVersion: kind.x-k8s.io/v1alpha4, networking: {disableDefaultCNI: true}}' >kind.yaml
touch Tiltfile skaffold.yaml
output=$(action INPUT_BINARY=out/bin/skiff INPUT_CONFIG=kind.yaml INPUT_ARGS="--no-internet --image out/images/busybox.tar")
[[ $output == *"NotReady until you install a CNI plugin"* ]]
[[ $output == *"allow_k8s_contexts('ci')"*"--kube-context ci local-cluster true"*"--registry 5000"* ]]
grep -qx /srv/ann/runner/skiff-bin runner/path
grep -qx SKIFF_CLUSTER=ci runner/env
says NotReady kubectl get nodes --kubeconfig "$(sed -n 's/^kubeconfig=//p' runner/output)"

# A plugin's installer reaches the API at the node's own address, and then writes its files.
cluster exec node-1 -- curl --silent --fail --noproxy '*' --cacert /var/lib/skiff/server/tls/ca.pem https://127.0.0.1:6444/readyz
cluster exec node-1 -- sh -c 'mkdir -p /opt/cni/bin /etc/cni/net.d && cp /usr/lib/cni/bridge /usr/lib/cni/host-local /usr/lib/cni/loopback /opt/cni/bin'
cluster exec node-1 -- tee /etc/cni/net.d/10-own.conflist <<'JSON'
{"cniVersion": "1.0.0", "name": "own", "plugins": [{"type": "bridge", "bridge": "own0", "ipam": {"type": "host-local", "subnet": "10.42.7.0/24"}}]}
JSON

kubectl create secret generic db --from-literal password=correct-horse
kubectl apply -f - <<'YAML'
apiVersion: v1
kind: Pod
metadata: {name: app}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: skiff.local/busybox:1.35
    command: [sh, -c, 'echo "cannot log in with $password"; exec sleep 999']
    env: [{name: KEY, value: in-the-spec}]
    envFrom: [{secretRef: {name: db}}]
    securityContext: {runAsUser: 1000}
YAML
eventually says correct-horse kubectl logs app
eventually says 10.42.7. kubectl get pod app -o wide

says 'exported the logs of cluster "ci" to logs' cluster export-logs logs
grep -q 'cannot log in with \[redacted\]' logs/node-1/pods/default_app_*/main/0.log
grep -q 10.42.7. logs/pods.json
[ -s logs/why.txt ] && [ -s logs/events.json ] && [ -s logs/node-1/agent.log ] && [ ! -e logs/omitted.txt ] || exit 1
[ -z "$(find logs ! -user ann)" ]
token=$(cluster exec node-1 -- cat /var/lib/skiff/server/node-token)
if grep -rlF -e correct-horse -e in-the-spec -e "PRIVATE KEY" -e "$token" logs; then exit 1; fi
refuses "logs is not empty" cluster export-logs logs

cluster delete ci
assert_nothing_is_left
