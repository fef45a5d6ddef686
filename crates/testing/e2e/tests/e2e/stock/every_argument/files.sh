# shellcheck shell=bash
# Writes the files that examples.txt names into the working directory. Nothing listens at their addresses.
set -eu
object() { echo "{apiVersion: $2, kind: $3, $4}" >"$1"; }

mkdir empty providers
install -m 755 /bin/true providers/own
echo 'nameserver 192.0.2.53' >resolv.conf
echo 'example,user,1' >tokens.csv
echo '{"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy", "spec": {"user": "a", "resource": "pods"}}' >abac.jsonl
sed 's/:6443/:1/' admin.kubeconfig >webhook.kubeconfig

server=apiserver.config.k8s.io/v1
object admission.yaml $server AdmissionConfiguration 'plugins: []'
object authentication.yaml $server AuthenticationConfiguration 'jwt: []'
object authorization.yaml $server AuthorizationConfiguration 'authorizers: [{type: Node, name: node}, {type: RBAC, name: rbac}]'
object encryption.yaml $server EncryptionConfiguration 'resources: [{resources: [secrets], providers: [{identity: {}}]}]'
object tracing.yaml $server TracingConfiguration 'samplingRatePerMillion: 0'
object audit.yaml audit.k8s.io/v1 Policy 'rules: [{level: None}]'
object scheduler.yaml kubescheduler.config.k8s.io/v1 KubeSchedulerConfiguration 'clientConnection: {kubeconfig: /of/k3s}'
object kubelet.yaml kubelet.config.k8s.io/v1beta1 KubeletConfiguration 'featureGates: {MemoryQoS: true}'
object proxy.yaml kubeproxy.config.k8s.io/v1alpha1 KubeProxyConfiguration 'clientConnection: {kubeconfig: /of/k3s}'
object providers.yaml kubelet.config.k8s.io/v1 CredentialProviderConfig \
  'providers: [{name: own, matchImages: [own.invalid], defaultCacheDuration: 1m, apiVersion: credentialprovider.kubelet.k8s.io/v1}]'
