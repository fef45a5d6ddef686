# A ServiceAccount that may read what `skiff what-if` copies. It can change nothing, and read no Secret or log.
apiVersion: v1
kind: ServiceAccount
metadata: {name: what-if, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: what-if}
rules:
  - apiGroups: [""]
    verbs: [list]
    resources:
      - configmaps
      - endpoints
      - limitranges
      - namespaces
      - nodes
      - persistentvolumeclaims
      - persistentvolumes
      - pods
      - podtemplates
      - replicationcontrollers
      - resourcequotas
      - serviceaccounts
      - services
  - resources: ["*"]
    verbs: [list]
    # Add the groups of your CRDs. A "*" here would include Secrets.
    apiGroups:
      - admissionregistration.k8s.io
      - apiextensions.k8s.io
      - apiregistration.k8s.io
      - apps
      - autoscaling
      - batch
      - certificates.k8s.io
      - coordination.k8s.io
      - discovery.k8s.io
      - flowcontrol.apiserver.k8s.io
      - gateway.networking.k8s.io
      - metrics.k8s.io
      - networking.k8s.io
      - node.k8s.io
      - policy
      - rbac.authorization.k8s.io
      - resource.k8s.io
      - scheduling.k8s.io
      - storage.k8s.io
      - storagemigration.k8s.io
  # The settings of Argo CD and Flux. Like ConfigMaps and pods, they show any password that is written into their values or variables.
  # Without these rules, the verdict for what they deploy is "Cannot tell".
  - {apiGroups: [argoproj.io], verbs: [list], resources: [applications, appprojects]}
  - {apiGroups: [helm.toolkit.fluxcd.io], verbs: [list], resources: [helmreleases]}
  - {apiGroups: [kustomize.toolkit.fluxcd.io], verbs: [list], resources: [kustomizations]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: what-if}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: what-if}
subjects: [{kind: ServiceAccount, name: what-if, namespace: kube-system}]
