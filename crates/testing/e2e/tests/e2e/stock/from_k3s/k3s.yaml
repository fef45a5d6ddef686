# What k3s's own controllers create, with their marks. The pods select no node, so they need no image.
apiVersion: v1
kind: List
items:
  - {apiVersion: k3s.cattle.io/v1, kind: Addon, metadata: {name: coredns, namespace: kube-system}}
  - apiVersion: apps/v1
    kind: Deployment
    metadata:
      name: coredns
      namespace: kube-system
      annotations: &coredns {objectset.rio.cattle.io/owner-gvk: "k3s.cattle.io/v1, Kind=Addon", objectset.rio.cattle.io/owner-name: coredns}
    spec: &pods
      selector: {matchLabels: {of: k3s}}
      template: {metadata: {labels: {of: k3s}}, spec: {nodeSelector: {absent: label}, containers: [{name: main, image: none}]}}
  - apiVersion: v1
    kind: Service
    metadata: {name: kube-dns, namespace: kube-system, annotations: *coredns}
    spec: {clusterIP: 10.43.0.10, selector: {of: k3s}, ports: [{port: 53, protocol: UDP}]}
  - apiVersion: storage.k8s.io/v1
    kind: StorageClass
    metadata:
      name: local-path
      annotations: {<<: *coredns, objectset.rio.cattle.io/owner-name: local-storage, storageclass.kubernetes.io/is-default-class: "true"}
    provisioner: rancher.io/local-path
    volumeBindingMode: WaitForFirstConsumer
  - apiVersion: v1
    kind: PersistentVolume
    metadata:
      name: pvc-1
      annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path, local.path.provisioner/selected-node: server-1}
    spec:
      capacity: {storage: 1Gi}
      accessModes: [ReadWriteOnce]
      storageClassName: local-path
      persistentVolumeReclaimPolicy: Delete
      claimRef: {namespace: shop, name: data-db-0}
      hostPath: {path: /var/lib/rancher/k3s/storage/pvc-1_shop_data-db-0, type: DirectoryOrCreate}
      nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [server-1]}]}]}}
  - apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: svclb-db-1, namespace: kube-system, labels: {svccontroller.k3s.cattle.io/svcname: db}}
    spec: *pods
  - apiVersion: helm.cattle.io/v1
    kind: HelmChart
    metadata: {name: traefik, namespace: kube-system}
    spec: {chart: "https://%{KUBERNETES_API}%/static/charts/traefik-37.1.0.tgz"}
  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: traefik, namespace: kube-system, annotations: &traefik {meta.helm.sh/release-name: traefik, meta.helm.sh/release-namespace: kube-system}}
    spec: *pods
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRoleBinding
    metadata: {name: helm-kube-system-traefik, annotations: {objectset.rio.cattle.io/owner-gvk: "helm.cattle.io/v1, Kind=HelmChart"}}
    roleRef: {kind: ClusterRole, name: cluster-admin}
    subjects: [{kind: ServiceAccount, name: helm-traefik, namespace: kube-system}]
  - {apiVersion: v1, kind: Secret, metadata: {name: server-1.node-password.k3s, namespace: kube-system}}
  - apiVersion: v1
    kind: Service
    metadata: {name: traefik, namespace: kube-system, annotations: *traefik}
    spec:
      type: LoadBalancer
      selector: {app.kubernetes.io/name: traefik, app.kubernetes.io/instance: traefik-kube-system}
      ports: [{name: web, port: 80, targetPort: web}, {name: websecure, port: 443, targetPort: websecure}]
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: from-manifest, namespace: default}
    data: {kept: "1", removed: "1"}
  - apiVersion: v1
    kind: Pod
    metadata: {name: client, namespace: default}
    spec: {nodeName: agent-1, terminationGracePeriodSeconds: 1, containers: [{name: main, image: "skiff.local/busybox:1.35", command: [sleep, "9999"]}]}
