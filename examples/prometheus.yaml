# Configuration of a Prometheus that runs in a pod and scrapes all components; see docs/operations/monitoring.md.
# The job names and labels are those that kube-prometheus' rules and dashboards select.
global:
  scrape_interval: 30s
scrape_configs:
  - job_name: apiserver
    scheme: https
    authorization: &token {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
    tls_config: &cluster-ca {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
    # The endpoints of the Service "kubernetes" are the servers.
    kubernetes_sd_configs: &servers [{role: endpoints, namespaces: {names: [default]}}]
    relabel_configs:
      - &only-servers {source_labels: [__meta_kubernetes_service_name], regex: kubernetes, action: keep}

  - job_name: kube-scheduler
    scheme: https
    authorization: *token
    tls_config: &self-signed {insecure_skip_verify: true}
    kubernetes_sd_configs: *servers
    relabel_configs:
      - *only-servers
      - {source_labels: [__address__], regex: '(.+):\d+', replacement: "$1:10259", target_label: __address__}

  - job_name: kube-controller-manager
    scheme: https
    authorization: *token
    tls_config: *self-signed
    kubernetes_sd_configs: *servers
    relabel_configs:
      - *only-servers
      - {source_labels: [__address__], regex: '(.+):\d+', replacement: "$1:10257", target_label: __address__}

  - job_name: kube-proxy
    kubernetes_sd_configs: &nodes [{role: node}]
    relabel_configs:
      - {source_labels: [__address__], regex: '(.+):\d+', replacement: "$1:10249", target_label: __address__}

  - job_name: kubelet
    scheme: https
    authorization: *token
    tls_config: *cluster-ca
    kubernetes_sd_configs: *nodes
    relabel_configs: &kubelet-labels
      - {replacement: kubelet, target_label: job}
      - {source_labels: [__metrics_path__], target_label: metrics_path}
      - {source_labels: [__meta_kubernetes_node_name], target_label: node}

  - job_name: kubelet-cadvisor
    metrics_path: /metrics/cadvisor
    scheme: https
    authorization: *token
    tls_config: *cluster-ca
    kubernetes_sd_configs: *nodes
    relabel_configs: *kubelet-labels

  - job_name: kubelet-probes
    metrics_path: /metrics/probes
    scheme: https
    authorization: *token
    tls_config: *cluster-ca
    kubernetes_sd_configs: *nodes
    relabel_configs: *kubelet-labels
