# The fields of helm.cattle.io/v1. crds.rs describes the notation.
HelmChartConfig:
  spec: &config
    values: any
    valuesContent: string
    valuesSecrets: [{name!: string, keys: [string], ignoreUpdates: boolean}]
    failurePolicy: abort|reinstall|retry
    serverSide: true|false|auto
    forceConflicts: boolean
  status: &status
    conditions: [{type: string, status: string, reason: string, message: string, observedGeneration: integer}]
HelmChart:
  spec:
    <<: *config
    chart: string
    chartContent: string
    version: string
    set: {"*": any}
    targetNamespace: string
    createNamespace: boolean
    takeOwnership: boolean
    driver: secret|configmap
    timeout: string
    helmVersion: string
    repo: string
    repoCA: string
    repoCAConfigMap: {name: string}
    authSecret: {name: string}
    authPassCredentials: boolean
    dockerRegistrySecret: {name: string}
    insecureSkipTLSVerify: boolean
    plainHTTP: boolean
    bootstrap: boolean
    backOffLimit: integer
    jobImage: string
    podSecurityContext: any
    securityContext: any
  status:
    <<: *status
    jobName: string
    jobNamespace: string
    releaseNamespace: string
    releaseDriver: string
    appliedHash: string
    lastFailure: {jobUID: string, message: string}
