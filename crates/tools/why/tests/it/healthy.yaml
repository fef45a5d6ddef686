# What a healthy cluster reports, beside the Deployment `web` of general.rs. The add-ons' objects have the types and reasons of
# their APIs, and were written by a model.

# A pod's start, a slow probe, and writes that were tried again.
- {kind: Event, type: Warning, reason: FailedScheduling, involvedObject: {uid: web-7d-aaaaa-uid}, lastTimestamp: '@130'}
- {kind: Event, type: Warning, reason: FailedMount, involvedObject: {uid: web-7d-aaaaa-uid}, lastTimestamp: '@125'}
- {kind: Event, type: Warning, reason: Unhealthy, count: 9, message: Startup probe failed, involvedObject: {uid: web-7d-aaaaa-uid}, lastTimestamp: '@100'}
- {kind: Event, type: Warning, reason: Unhealthy, message: Readiness probe failed, involvedObject: {uid: web-7d-bbbbb-uid}, lastTimestamp: '@5'}
- {kind: Event, type: Warning, reason: DNSConfigForming, involvedObject: {uid: web-7d-bbbbb-uid}, lastTimestamp: '@5'}
- {kind: Event, type: Warning, reason: FailedCreate, involvedObject: {uid: web-7d-uid}, lastTimestamp: '@140'}
- {kind: Event, type: Warning, reason: Sync, message: 'Operation cannot be fulfilled: the object has been modified', involvedObject: {uid: web-uid}, lastTimestamp: '@5'}
- {kind: Event, type: Warning, reason: Odd, involvedObject: {uid: web-uid}, lastTimestamp: '@2000'}
- {kind: Event, type: Warning, reason: Odd, involvedObject: {uid: deleted-uid}, lastTimestamp: '@5'}
- {kind: Event, type: Warning, reason: Rebooted, involvedObject: {kind: Node, name: n1, uid: n1}, lastTimestamp: '@150'}

# The image that the user has chosen for Traefik, and a problem that a restart of the kubelet has ended.
- {kind: Event, type: Warning, reason: ImageOutdated, involvedObject: {uid: web-uid}, lastTimestamp: '@5'}
- {kind: Event, type: Warning, reason: ImageKept, involvedObject: {uid: web-uid}, lastTimestamp: '@5'}
- {kind: Event, type: Warning, reason: ImageImportFailed, involvedObject: {kind: Node, name: n1, uid: n1}, lastTimestamp: '@250'}
- {kind: Event, type: Normal, reason: Starting, involvedObject: {kind: Node, name: n1, uid: n1}, lastTimestamp: '@150'}

# Objects and a manifest that have been corrected.
- {apiVersion: a.example/v1, kind: Pool, metadata: {name: edited, managedFields: [{time: '@10'}]}}
- {kind: Event, type: Warning, reason: Odd, involvedObject: {uid: edited-uid}, lastTimestamp: '@20'}
- {kind: ConfigMap, metadata: {name: dns, resourceVersion: '8'}}
- {kind: Event, type: Warning, reason: InvalidDNSConfig, involvedObject: {uid: dns-uid, resourceVersion: '7'}, lastTimestamp: '@20'}
- {kind: Event, type: Warning, reason: ApplyFailed, involvedObject: {kind: ConfigMap, name: m, namespace: shop}, lastTimestamp: '@20'}
- {kind: Event, type: Normal, reason: AppliedManifest, involvedObject: {kind: ConfigMap, name: m, namespace: shop}, lastTimestamp: '@20'}

# Built-in kinds.
- {kind: Node, status: {conditions: [{type: Ready, status: 'True'}, {type: KernelReady, status: 'True'}, {type: KernelDeadlock, status: 'False'}]}}
- {kind: ConfigMap, metadata: {deletionTimestamp: '@1', finalizers: [a.example/clean]}}
- {kind: Secret, metadata: {labels: {owner: helm, name: web, version: '2', status: failed}}}
- {kind: Secret, metadata: {labels: {owner: helm, name: web, version: '3', status: deployed}}}
- {apiVersion: batch/v1, kind: CronJob, spec: {schedule: '*/5 * * * *', suspend: true}, status: {lastScheduleTime: '@4000'}}
- {apiVersion: batch/v1, kind: CronJob, spec: {schedule: '* * * * *', timeZone: Asia/Tokyo}, status: {lastScheduleTime: '@20'}}
- apiVersion: batch/v1
  kind: CronJob
  metadata: {name: resumed, managedFields: [{time: '@20'}]}
  spec: {schedule: '0 * * * *', startingDeadlineSeconds: 60}
  status: {lastScheduleTime: '@90000'}

# cert-manager, after a first request that failed.
- {apiVersion: cert-manager.io/v1, kind: Issuer, metadata: {name: ca}, spec: {acme: {privateKeySecretRef: {name: account}}}}
- apiVersion: cert-manager.io/v1
  kind: Certificate
  metadata: {name: site}
  spec: {secretName: site, issuerRef: {name: ca}}
  status: {renewalTime: '@-90000', conditions: [{type: Ready, status: 'True', lastTransitionTime: '@30'}]}
- {kind: Event, type: Warning, reason: Failed, involvedObject: {uid: site-uid}, lastTimestamp: '@60'}
- apiVersion: cert-manager.io/v1
  kind: CertificateRequest
  metadata: {creationTimestamp: '@70', ownerReferences: &site [{kind: Certificate, name: site, uid: site-uid, controller: true}]}
  status: {conditions: [{type: Ready, status: 'False', reason: Failed}]}
- apiVersion: cert-manager.io/v1
  kind: CertificateRequest
  metadata: {creationTimestamp: '@40', ownerReferences: *site}
  status: {conditions: [{type: Approved, status: 'True'}, {type: Ready, status: 'True', reason: Issued}]}

# KEDA at zero, CloudNativePG during a backup, and a Workload in Kueue's queue.
- apiVersion: keda.sh/v1alpha1
  kind: ScaledObject
  spec: {scaleTargetRef: {name: web}}
  status:
    conditions:
    - {type: Ready, status: 'True', reason: ScaledObjectReady}
    - {type: Active, status: 'False', reason: ScalerNotActive}
    - {type: Fallback, status: 'False', reason: NoFallbackFound}
    - {type: Paused, status: Unknown}
- apiVersion: postgresql.cnpg.io/v1
  kind: Cluster
  spec: {bootstrap: {initdb: {postInitSQLRefs: {secretRefs: [{name: once}]}}}}
  status:
    phase: Cluster in healthy state
    conditions:
    - {type: ContinuousArchiving, status: 'True', reason: ContinuousArchivingSuccess}
    - {type: LastBackupSucceeded, status: 'False', reason: BackupStarted, lastTransitionTime: '@4000'}
- {apiVersion: postgresql.cnpg.io/v1, kind: ScheduledBackup, spec: {schedule: '0 0 0 * * *'}, status: {lastScheduleTime: '@9000', nextScheduleTime: '@-9000'}}
- apiVersion: kueue.x-k8s.io/v1beta2
  kind: Workload
  status: {conditions: [{type: QuotaReserved, status: 'False', reason: Pending}, {type: PodsReady, status: 'False', reason: WaitForStart}]}

# Longhorn.
- {apiVersion: longhorn.io/v1beta2, kind: BackupTarget, spec: {backupTargetURL: ''}, status: {conditions: [{type: Unavailable, status: 'True'}]}}
- {apiVersion: longhorn.io/v1beta2, kind: Replica, status: {conditions: [{type: RebuildFailed, status: 'False'}, {type: FilesystemReadOnly, status: 'False'}]}}
- apiVersion: longhorn.io/v1beta2
  kind: Volume
  status: {state: detached, conditions: [{type: Restore, status: 'False'}, {type: TooManySnapshots, status: 'False'}, {type: Scheduled, status: 'True'}]}

# Velero and Tekton keep what failed earlier.
- {apiVersion: velero.io/v1, kind: Backup, metadata: {creationTimestamp: '@9000', labels: {velero.io/schedule-name: daily}}, status: {phase: Failed}}
- {apiVersion: velero.io/v1, kind: Backup, metadata: {creationTimestamp: '@900', labels: {velero.io/schedule-name: daily}}, status: {phase: Completed}}
- {apiVersion: tekton.dev/v1, kind: TaskRun, status: {completionTime: '@200000', conditions: [{type: Succeeded, status: 'False', reason: Failed}]}}
- {apiVersion: tekton.dev/v1, kind: TaskRun, status: {conditions: [{type: Succeeded, status: Unknown, reason: Running, lastTransitionTime: '@4000'}]}}

# Flux, Argo CD, external-secrets, prometheus-operator and Traefik.
- apiVersion: kustomize.toolkit.fluxcd.io/v1
  kind: Kustomization
  spec: {sourceRef: {kind: GitRepository, name: main}, postBuild: {secretRef: {name: extra, optional: true}}}
  status: {conditions: [{type: Ready, status: 'True', reason: ReconciliationSucceeded}]}
- apiVersion: argoproj.io/v1alpha1
  kind: Application
  status: {health: {status: Progressing}, sync: {status: Synced}, operationState: {phase: Failed}, conditions: [{type: OrphanedResourceWarning}]}
- apiVersion: external-secrets.io/v1
  kind: ExternalSecret
  spec: {refreshInterval: '0'}
  status: {refreshTime: '@90000', conditions: [{type: Ready, status: 'True', reason: SecretSynced}]}
- {apiVersion: monitoring.coreos.com/v1, kind: Alertmanager, status: {conditions: [{type: Available, status: 'True'}, {type: Reconciled, status: 'True'}]}}
- {apiVersion: traefik.io/v1alpha1, kind: IngressRoute, spec: {routes: [{services: [{kind: TraefikService, name: api@internal}]}]}}

# An operator that nobody knows.
- apiVersion: a.example/v1
  kind: Pool
  spec: {template: {secretRef: {name: later}}}
  status:
    conditions:
    - {type: UpdateAvailable, status: 'False'}
    - {type: Degraded, status: 'False', reason: NoErrors}
    - {type: Ready, status: 'False', reason: Provisioning, lastTransitionTime: '@30'}
