# The values of Traefik's Helm chart that the packaged Traefik understands, besides those in chart_values.rs.
# Where a value was renamed between versions of the chart, both names are listed.

# Values that are merged into a field of an object.
container:
  image.pullPolicy: imagePullPolicy
  env: env
  envFrom: envFrom
  resources: resources
  securityContext: securityContext
  readinessProbe: readinessProbe
  livenessProbe: livenessProbe
  deployment.lifecycle: lifecycle
pod:
  affinity: affinity
  hostNetwork: hostNetwork
  nodeSelector: nodeSelector
  podSecurityContext: securityContext
  priorityClassName: priorityClassName
  tolerations: tolerations
  topologySpreadConstraints: topologySpreadConstraints
  deployment.dnsConfig: dnsConfig
  deployment.dnsPolicy: dnsPolicy
  deployment.hostAliases: hostAliases
  deployment.imagePullSecrets: imagePullSecrets
  deployment.initContainers: initContainers
  deployment.terminationGracePeriodSeconds: terminationGracePeriodSeconds
workload:
  deployment.annotations: metadata.annotations
  deployment.labels: metadata.labels
  deployment.minReadySeconds: spec.minReadySeconds
  deployment.podAnnotations: spec.template.metadata.annotations
  deployment.podLabels: spec.template.metadata.labels
Deployment:
  deployment.replicas: spec.replicas
  updateStrategy: spec.strategy
DaemonSet:
  updateStrategy: spec.updateStrategy
service:
  service.annotations: metadata.annotations
  service.externalIPs: spec.externalIPs
  service.ipFamilies: spec.ipFamilies
  service.ipFamilyPolicy: spec.ipFamilyPolicy
  service.labels: metadata.labels
  service.loadBalancerSourceRanges: spec.loadBalancerSourceRanges
  service.spec: spec
  service.type: spec.type
claim:
  persistence.annotations: metadata.annotations
  persistence.size: spec.resources.requests.storage
  persistence.storageClass: spec.storageClassName
  persistence.volumeName: spec.volumeName
dashboard:
  ingressRoute.dashboard.annotations: metadata.annotations
  ingressRoute.dashboard.entryPoints: spec.entryPoints
  ingressRoute.dashboard.labels: metadata.labels
  ingressRoute.dashboard.tls: spec.tls
dashboardRoute:
  ingressRoute.dashboard.matchRule: match
  ingressRoute.dashboard.middlewares: middlewares

# Values that become flags of Traefik, with all that is below them.
flags:
  accessLog: accesslog
  api: api
  certificatesResolvers: certificatesresolvers
  core: core
  experimental.plugins: experimental.plugins
  global.checkNewVersion: global.checknewversion
  global.sendAnonymousUsage: global.sendanonymoususage
  log: log
  logs.access: accesslog
  logs.general: log
  metrics.prometheus.addEntryPointsLabels: metrics.prometheus.addentrypointslabels
  metrics.prometheus.addRoutersLabels: metrics.prometheus.addrouterslabels
  metrics.prometheus.addServicesLabels: metrics.prometheus.addserviceslabels
  metrics.prometheus.entryPoint: metrics.prometheus.entrypoint
  providers.kubernetesCRD: providers.kubernetescrd
  providers.kubernetesIngress: providers.kubernetesingress
# The same below ports.NAME, for its entry point.
portFlags:
  allowACMEByPass: allowacmebypass
  asDefault: asdefault
  forwardedHeaders: forwardedheaders
  http: http
  middlewares: http.middlewares
  observability: observability
  proxyProtocol: proxyprotocol
  tls: http.tls
  transport: transport

defaults:
  ports:
    web: {port: 8000, exposedPort: 80, expose: {default: true}}
    websecure: {port: 8443, exposedPort: 443, expose: {default: true}}
    traefik: {port: 8080, exposedPort: 8080}
