# What all Helm Jobs have in common. The controller repeats a failed attempt itself, after a look at the release.
job:
  apiVersion: batch/v1
  kind: Job
  spec:
    backoffLimit: 0
    template:
      spec:
        restartPolicy: Never
        enableServiceLinks: false
        automountServiceAccountToken: true
        nodeSelector: {kubernetes.io/os: linux}
        securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
        containers:
          - name: helm
            imagePullPolicy: IfNotPresent
            workingDir: /tmp
            resources: {requests: {cpu: 100m, memory: 10M}}
            securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
            volumeMounts: [{name: config, mountPath: /config}, {name: tmp, mountPath: /tmp}]
        volumes: [{name: config}, {name: tmp, emptyDir: {}}]
# For the pod spec of a bootstrap chart.
bootstrap:
  hostNetwork: true
  tolerations:
    - {operator: Exists, key: node.kubernetes.io/not-ready}
    - {operator: Exists, key: node.kubernetes.io/network-unavailable}
    - {operator: Exists, key: node.cloudprovider.kubernetes.io/uninitialized}
    - {operator: Exists, key: node.cilium.io/agent-not-ready}
    - {operator: Exists, key: node-role.kubernetes.io/control-plane}
    - {operator: Exists, key: node-role.kubernetes.io/etcd}
    - {operator: Exists, key: CriticalAddonsOnly}
