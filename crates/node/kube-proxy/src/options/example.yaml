# Test input: the fields that kubespray sets, with some values changed.
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
hostnameOverride: first
mode: ipvs
clusterCIDR: 10.1.0.0/16
metricsBindAddress: 0.0.0.0
iptables: {masqueradeAll: true, masqueradeBit: 14, syncPeriod: 30s}
nodePortAddresses: [primary]
clientConnection: {qps: 5, burst: 10}
conntrack: {tcpEstablishedTimeout: 24h0m0s}
oomScoreAdj: -999
