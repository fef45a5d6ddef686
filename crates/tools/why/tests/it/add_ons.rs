//! The resources of add-ons, with the fields and reasons of their APIs.

use why::{ObjectQuery, explain_object, explain_unhealthy};

use crate::chains::api_of;

const OBJECTS: &str = r#"
- apiVersion: kustomize.toolkit.fluxcd.io/v1
  kind: Kustomization
  metadata: {name: apps, namespace: flux}
  spec: {dependsOn: [{name: base}]}
  status: {conditions: [{type: Ready, status: "False", reason: DependencyNotReady}]}
- apiVersion: kustomize.toolkit.fluxcd.io/v1
  kind: Kustomization
  metadata: {name: base, namespace: flux}
  status:
    conditions: [{type: Ready, status: Unknown, reason: Progressing}]
    inventory: {entries: [{id: shop_db_helm.toolkit.fluxcd.io_HelmRelease}, {id: _shop__Namespace}]}
- apiVersion: helm.toolkit.fluxcd.io/v2
  kind: HelmRelease
  metadata: {name: db, namespace: shop}
  spec: {chartRef: {kind: Bucket, name: charts, namespace: flux}}
  status: {conditions: [{type: Ready, status: "False", reason: SourceNotReady}]}
- apiVersion: source.toolkit.fluxcd.io/v1
  kind: Bucket
  metadata: {name: charts, namespace: flux}
  status: {conditions: [{type: Ready, status: "False", reason: AuthenticationFailed}]}
- apiVersion: helm.toolkit.fluxcd.io/v2
  kind: HelmRelease
  metadata: {name: fine, namespace: shop}
  spec: {chartRef: {kind: Bucket, name: charts, namespace: flux}}
  status: {conditions: [{type: Ready, status: "True"}]}
- apiVersion: helm.toolkit.fluxcd.io/v2
  kind: HelmRelease
  metadata: {name: undone, namespace: web}
  status:
    conditions:
      - {type: Ready, status: "False", reason: RollbackSucceeded}
      - {type: Released, status: "False", reason: UpgradeFailed}
- apiVersion: helm.toolkit.fluxcd.io/v2
  kind: HelmRelease
  metadata: {name: paused, namespace: shop}
  spec: {suspend: true}
- apiVersion: external-secrets.io/v1
  kind: ExternalSecret
  metadata: {name: login, namespace: shop}
  spec: {secretStoreRef: {kind: ClusterSecretStore, name: vault}}
  status: {conditions: [{type: Ready, status: "False", reason: SecretSyncedError}]}
- apiVersion: external-secrets.io/v1
  kind: ClusterSecretStore
  metadata: {name: vault}
  status: {conditions: [{type: Ready, status: "False", reason: InvalidProviderConfig}]}
- apiVersion: longhorn.io/v1beta2
  kind: Volume
  metadata: {name: thin, namespace: shop}
  status: {robustness: degraded, conditions: [{type: Restore, status: "False"}]}
- apiVersion: longhorn.io/v1beta2
  kind: Volume
  metadata: {name: stranded, namespace: web}
  status: {robustness: unknown, state: attached, currentNodeID: n1}
- apiVersion: longhorn.io/v1beta2
  kind: Volume
  metadata: {name: detached, namespace: shop}
  status: {robustness: unknown, conditions: [{type: Scheduled, status: "True"}]}
- apiVersion: snapshot.storage.k8s.io/v1
  kind: VolumeSnapshot
  metadata: {name: nightly, namespace: shop, creationTimestamp: "2026-01-01T00:00:00Z"}
- apiVersion: snapshot.storage.k8s.io/v1
  kind: VolumeSnapshot
  metadata: {name: untaken, namespace: flux}
  status: {boundVolumeSnapshotContentName: content, readyToUse: false}
- apiVersion: snapshot.storage.k8s.io/v1
  kind: VolumeSnapshotContent
  metadata: {name: content, creationTimestamp: "2026-01-01T00:00:00Z"}
  spec: {driver: absent.example}
- apiVersion: snapshot.storage.k8s.io/v1
  kind: VolumeSnapshotClass
  metadata: {name: fast}
- apiVersion: kustomize.toolkit.fluxcd.io/v1
  kind: Kustomization
  metadata: {name: hen, namespace: flux}
  spec: {dependsOn: [{name: egg}]}
  status: &waiting {conditions: [{type: Ready, status: "False", reason: DependencyNotReady}]}
- apiVersion: kustomize.toolkit.fluxcd.io/v1
  kind: Kustomization
  metadata: {name: egg, namespace: flux}
  spec: {dependsOn: [{name: hen}]}
  status: *waiting
- {apiVersion: v1, kind: Secret, metadata: {name: other, namespace: web}}
- apiVersion: external-secrets.io/v1
  kind: ExternalSecret
  metadata: {name: vaulted, namespace: web}
  spec: {target: {name: login}, secretStoreRef: {kind: ClusterSecretStore, name: vault}}
  status: {conditions: [{type: Ready, status: "False", reason: SecretSyncedError}]}
- apiVersion: v1
  kind: Pod
  metadata: {name: app, namespace: web}
  spec: {nodeName: a, containers: [{name: c, envFrom: [{secretRef: {name: login}}]}]}
  status: {phase: Pending, containerStatuses: [{name: c, state: {waiting: {reason: CreateContainerConfigError}}}]}
- apiVersion: upgrade.cattle.io/v1
  kind: Plan
  metadata: {name: failed, namespace: shop}
  status: {conditions: [{type: Complete, status: "False", reason: JobFailed}]}
- apiVersion: upgrade.cattle.io/v1
  kind: Plan
  metadata: {name: working, namespace: shop}
  status: {conditions: [{type: Complete, status: "False", reason: SyncJob}]}
- apiVersion: gateway.envoyproxy.io/v1alpha1
  kind: Backend
  metadata: {name: limits, namespace: shop}
  status: {ancestors: [{conditions: [{type: Accepted, status: "False", reason: Conflicted}]}]}
"#;

fn api() -> kube::Client {
    api_of(serde_saphyr::from_str(OBJECTS).expect("objects"))
}

#[tokio::test]
async fn each_resource_is_followed_to_its_cause() {
    for (namespace, object, cause) in [
        ("flux", "kustomization/apps", "AuthenticationFailed"),
        ("shop", "helmrelease/paused", "it is suspended"),
        ("web", "helmrelease/undone", "UpgradeFailed"),
        ("shop", "externalsecret/login", "InvalidProviderConfig"),
        ("web", "volume/stranded", "attached to node n1"),
        ("shop", "volume/thin", "fewer healthy replicas"),
        ("shop", "volumesnapshot/nightly", "Install snapshot-controller"),
        ("flux", "volumesnapshot/untaken", "absent.example has not begun"),
        ("flux", "kustomization/hen", "leads back to itself"),
        ("flux", "kustomization/apps", "Kustomization flux/base: has a problem"),
        ("web", "pod/app", "InvalidProviderConfig"),
        ("shop", "plan/failed", "JobFailed"),
        ("shop", "backend/limits", "Conflicted"),
    ] {
        let query = ObjectQuery::parse(object).expect("a query");
        let text = explain_object(&api(), namespace, &query).await.expect("an explanation").to_string();
        assert!(text.contains(cause), "{object}: {text}");
    }
}

#[tokio::test]
async fn only_those_with_a_problem_are_listed() {
    let (found, _) = explain_unhealthy(&api(), Some("shop")).await.expect("explanations");

    let mut names: Vec<&str> = found.iter().map(|explanation| explanation.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["db", "failed", "limits", "login", "nightly", "thin"]);
}
