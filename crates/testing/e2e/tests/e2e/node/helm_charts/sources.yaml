apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {username: robot, password: sesame}
---
apiVersion: v1
kind: Secret
metadata: {name: values}
stringData: {file: "{c: secret, d: secret}"}
---
apiVersion: helm.cattle.io/v1
kind: HelmChartConfig
metadata: {name: repo}
spec: {valuesContent: "{d: config, e: config}"}
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: repo}
spec:
  repo: https://NODE:8443
  chart: demo
  version: 1.0.0
  repoCAConfigMap: {name: ca}
  authSecret: {name: login}
  valuesContent: "{a: content, b: content}"
  values: {b: values, c: values}
  valuesSecrets: [{name: values, keys: [file]}, {name: absent, keys: [file], ignoreUpdates: true}]
  set: {e: "x,y $(HOME) $$", "f[0].g": "a\\,b\n", h: {i: "it's $(HOME)", "l.m=n": [[a], {o: 'b\,c'}, 1]}, p: "{q,r}", j: 3, k: ""}
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: url}
spec: {chart: "https://robot:ses%61me@NODE:8443/demo-1.0.0.tgz", repoCAConfigMap: {name: ca}}
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: oci}
spec:
  chart: oci://NODE:5443/charts/demo
  repoCAConfigMap: {name: ca}
  authSecret: {name: client}
  dockerRegistrySecret: {name: registry}
  targetNamespace: shop
  createNamespace: true
  driver: configmap
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: broken}
spec: {chart: "oci://NODE:5000/charts/demo", plainHTTP: true, set: {port: 99999}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: deployer}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: deployer}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}
subjects: [{kind: ServiceAccount, name: deployer, namespace: default}]
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: inline, annotations: {skiff.dev/helm-service-account: deployer}}
spec: {chartContent: CONTENT}
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: powerless, annotations: {skiff.dev/helm-service-account: default}}
spec: {chartContent: CONTENT}
