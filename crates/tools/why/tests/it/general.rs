//! The rules for every kind: what they report, and the noise of a healthy cluster that they do not.

use api_machinery::clock::Clock;
use k8s_openapi::jiff::SignedDuration;
use serde_json::{Value, json};
use why::{Cause, CauseKind, Explanation, ObjectQuery};

use crate::chains::{api_of, api_refusing};

/// Objects in the namespace `shop`, unless they say otherwise. `@N` stands for the time N seconds ago.
pub fn objects(yaml: &str) -> Vec<Value> {
    let now = Clock::system().now();
    let mut parts = yaml.split("'@");
    let mut text = parts.next().expect("a start").to_owned();
    for part in parts {
        let (seconds, rest) = part.split_once('\'').expect("a closing quote");
        let time = now - SignedDuration::from_secs(seconds.parse().expect("seconds"));
        text += &format!("'{}'{rest}", time.strftime("%FT%TZ"));
    }

    let mut objects: Vec<Value> =
        serde_saphyr::from_str(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    for (index, object) in objects.iter_mut().enumerate() {
        let name = object["metadata"]["name"].as_str().map_or(format!("e{index:02}"), str::to_owned);
        let is_cluster_scoped =
            ["Node", "APIService", "CustomResourceDefinition", "CertificateSigningRequest"]
                .iter()
                .any(|kind| object["kind"] == *kind)
                || object["webhooks"].is_array();
        if object["apiVersion"].is_null() {
            object["apiVersion"] = "v1".into();
        }
        if !is_cluster_scoped && object["metadata"]["namespace"].is_null() {
            object["metadata"]["namespace"] = "shop".into();
        }
        object["metadata"]["uid"] = format!("{name}-uid").into();
        object["metadata"]["name"] = name.into();
    }
    objects
}

pub async fn explain(objects: Vec<Value>, query: &str) -> Explanation {
    let query = ObjectQuery::parse(query).expect("a query");
    why::explain_object(&api_of(objects), "shop", &query).await.expect("an explanation")
}

pub fn has_kind(causes: &[Cause], kind: CauseKind) -> bool {
    causes.iter().any(|cause| cause.kind == kind || has_kind(&cause.because, kind))
}

pub async fn problems(objects: Vec<Value>) -> Vec<Explanation> {
    why::explain_problems(&api_of(objects), None).await.expect("a list").0
}

/// A Deployment with two ready pods on a node.
const WEB: &str = r#"
- {kind: Node, metadata: {name: n1}, status: {conditions: [{type: Ready, status: "True"}]}}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web}
  spec: {replicas: 2, selector: {matchLabels: {app: web}}}
  status: {replicas: 2, updatedReplicas: 2, availableReplicas: 2}
- apiVersion: apps/v1
  kind: ReplicaSet
  metadata: {name: web-7d, ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: web-uid}]}
- kind: Pod
  metadata:
    name: web-7d-aaaaa
    labels: {app: web}
    ownerReferences: &set [{apiVersion: apps/v1, kind: ReplicaSet, name: web-7d, uid: web-7d-uid}]
  spec: &spec {nodeName: n1, restartPolicy: Always, containers: [{name: main, resources: {limits: {memory: 20Mi}}}]}
  status: &running
    phase: Running
    podIP: 10.42.0.5
    conditions: [{type: Ready, status: "True", lastTransitionTime: '@100'}]
    containerStatuses: [{name: main, ready: true, containerID: c, state: {running: {startedAt: '@120'}}}]
- {kind: Pod, metadata: {name: web-7d-bbbbb, labels: {app: web}, ownerReferences: *set}, spec: *spec, status: *running}
"#;

const POLICIES_DEGRADED: &str = "{kind: Event, metadata: {namespace: default}, type: Warning, reason: NetworkPolicyDegraded, involvedObject: {kind: Node, name: n1, uid: n1}, lastTimestamp: '@400'}";

/// Each line adds one fault to a healthy cluster.
const FAULTS: [(CauseKind, &str); 26] = [
    (CauseKind::LastingProblem, POLICIES_DEGRADED),
    (
        CauseKind::WarningEvent,
        "{kind: Event, type: Warning, reason: ImageImportFailed, involvedObject: &node {kind: Node, name: n1, uid: n1}, lastTimestamp: '@21'}\n- {kind: Event, type: Normal, reason: Starting, involvedObject: *node, lastTimestamp: '@20'}",
    ),
    (
        CauseKind::WarningEvent,
        "{kind: Service, metadata: {name: s}, spec: {type: ExternalName, externalName: a.b.example}}\n- {kind: Event, type: Warning, reason: PortConflict, source: {component: kube-proxy}, involvedObject: {uid: s-uid}, lastTimestamp: '@20'}",
    ),
    (
        CauseKind::FailingCondition,
        "{apiVersion: a.example/v1, kind: Pool, status: {conditions: [{type: DiskFailure, status: 'True'}]}}",
    ),
    (
        CauseKind::FailingCondition,
        "{apiVersion: a.example/v1, kind: Pool, status: {conditions: [{type: PeersReachable, status: 'False'}]}}",
    ),
    (
        CauseKind::FailingCondition,
        "{apiVersion: a.example/v1, kind: Pool, status: {conditions: [{type: Ready, status: Unknown, lastTransitionTime: '@4000'}]}}",
    ),
    (
        CauseKind::FailingCondition,
        "{apiVersion: argoproj.io/v1alpha1, kind: Application, status: {conditions: [{type: ComparisonError, message: gone}]}}",
    ),
    (
        CauseKind::FailingCondition,
        "{apiVersion: postgresql.cnpg.io/v1, kind: Cluster, status: {conditions: [{type: ContinuousArchiving, status: 'False', reason: ContinuousArchivingFailing}]}}",
    ),
    (
        CauseKind::FailingCondition,
        "{kind: PersistentVolumeClaim, spec: {volumeName: v}, status: {phase: Bound, conditions: [{type: NodeResizeError, status: 'True'}]}}",
    ),
    (
        CauseKind::FailingCondition,
        "{kind: Node, status: {conditions: [{type: Ready, status: 'True'}, {type: KubeletUnreachable, status: 'True'}]}}",
    ),
    (
        CauseKind::FailedState,
        "{apiVersion: velero.io/v1, kind: Backup, status: {phase: PartiallyFailed, completionTimestamp: '@60'}}",
    ),
    (
        CauseKind::FailedState,
        "{apiVersion: argoproj.io/v1alpha1, kind: Application, status: {health: {status: Degraded}}}",
    ),
    (
        CauseKind::WarningEvent,
        "{kind: Event, type: Warning, reason: Odd, involvedObject: {uid: web-uid}, lastTimestamp: '@20'}",
    ),
    (
        CauseKind::WarningEvent,
        "{kind: Event, type: Warning, reason: Odd, involvedObject: {uid: web-7d-uid}, lastTimestamp: '@20'}",
    ),
    (
        CauseKind::WarningEvent,
        "{kind: Event, type: Warning, reason: Odd, involvedObject: {uid: web-7d-bbbbb-uid}, lastTimestamp: '@20'}",
    ),
    (
        CauseKind::WarningEvent,
        "{kind: Event, type: Warning, reason: ImageImportFailed, involvedObject: {kind: Node, name: n1, uid: n1}, lastTimestamp: '@20'}",
    ),
    (
        CauseKind::WarningEvent,
        "{kind: Event, type: Warning, reason: ReadManifestFailed, source: {component: addon-controller}, involvedObject: {kind: ConfigMap, name: m, namespace: shop}, lastTimestamp: '@1500'}",
    ),
    (
        CauseKind::WarningEvent,
        "{kind: ConfigMap, metadata: {name: dns, resourceVersion: '7'}}\n- {kind: Event, type: Warning, reason: InvalidDNSConfig, involvedObject: {uid: dns-uid, resourceVersion: '7'}, lastTimestamp: '@3000'}",
    ),
    (
        CauseKind::StuckDeletion,
        "{kind: ConfigMap, metadata: {deletionTimestamp: '@60', finalizers: [a.example/clean]}}",
    ),
    (
        CauseKind::FailedRelease,
        "{kind: Secret, metadata: {labels: {owner: helm, name: web, version: '2', status: failed}}}",
    ),
    (
        CauseKind::MissingSecret,
        "{apiVersion: a.example/v1, kind: Pool, spec: {login: {passwordSecretRef: {name: absent}}}}",
    ),
    (
        CauseKind::MissingObject,
        "{apiVersion: a.example/v1, kind: Pool, spec: {targetRef: {apiVersion: apps/v1, kind: Deployment, name: absent}}}",
    ),
    (
        CauseKind::MissedSchedule,
        "{apiVersion: batch/v1, kind: CronJob, spec: {schedule: '*/5 * * * *'}, status: {lastScheduleTime: '@4000'}}",
    ),
    (
        CauseKind::MissedSchedule,
        "{apiVersion: velero.io/v1, kind: Schedule, spec: {schedule: '0 1 * * *'}, status: {lastBackup: '@200000'}}",
    ),
    (
        CauseKind::MissedRenewal,
        "{apiVersion: cert-manager.io/v1, kind: Certificate, status: {renewalTime: '@4000', conditions: [{type: Ready, status: 'True'}]}}",
    ),
    (
        CauseKind::MissedRenewal,
        "{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {creationTimestamp: '@900'}, spec: {username: 'system:node:n1'}}",
    ),
];

#[tokio::test]
async fn each_fault_of_any_kind_is_listed_once() {
    let mut misses = String::new();
    for (kind, fault) in FAULTS {
        let found = problems(objects(&format!("{WEB}- {fault}"))).await;
        if !matches!(&found[..], [only] if has_kind(&only.causes, kind) && only.state.contains("problem") != (kind == CauseKind::StuckDeletion))
        {
            misses += &format!("{fault}\n{}\n", String::from_iter(found.iter().map(ToString::to_string)));
        }
    }
    assert!(misses.is_empty(), "\n{misses}");
}

#[tokio::test]
async fn a_healthy_noisy_cluster_has_no_problem() {
    let found = problems(objects(&format!("{WEB}{}", include_str!("healthy.yaml")))).await;
    assert!(found.is_empty(), "\n{}", String::from_iter(found.iter().map(ToString::to_string)));
}

#[tokio::test]
async fn a_job_may_fail_twice_if_it_tries_again() {
    for (failed, seconds, is_problem) in [(1, 5, false), (2, 15, false), (3, 5, true), (1, 600, true)] {
        let yaml = format!(
            "
- {{apiVersion: batch/v1, kind: Job, metadata: {{name: j}}, spec: {{template: {{}}}}, status: {{failed: {failed}}}}}
- kind: Pod
  metadata: {{ownerReferences: [{{apiVersion: batch/v1, kind: Job, name: j, uid: j-uid}}]}}
  spec: {{nodeName: n1, restartPolicy: Never, containers: [{{name: c}}]}}
  status:
    phase: Failed
    conditions: [{{type: Ready, status: 'False', lastTransitionTime: '@{seconds}'}}]
    containerStatuses: [{{name: c, state: {{terminated: {{exitCode: 1}}}}}}]"
        );
        let explanation = explain(objects(&yaml), "job/j").await;
        assert!(
            explanation.has_problem() == is_problem && explanation.to_string().contains("exited with code 1"),
            "{failed}, {seconds}: {explanation}"
        );
    }
}

#[tokio::test]
async fn a_warning_is_no_outage() {
    let yaml = "
- {kind: Service, metadata: {name: far}, spec: {type: ExternalName, externalName: a.b.example}}
- {kind: Event, type: Warning, reason: Odd, involvedObject: {uid: far-uid}, lastTimestamp: '@20'}";
    assert_eq!(explain(objects(yaml), "service/far").await.severity(), why::Severity::Problem);
}

#[tokio::test]
async fn a_kind_that_cannot_be_listed_is_named() {
    let pool = || objects("- {apiVersion: a.example/v1, kind: Pool}");
    for (code, expected) in [(403, "pools (forbidden)"), (500, "pools (broken)")] {
        let api = api_refusing(pool(), "pools", code);
        for list in [why::explain_problems, why::explain_unhealthy] {
            let (found, unseen) = list(&api, None).await.expect("a list");
            assert!(
                found.is_empty() && unseen.iter().any(|one| one.to_text().verbatim() == expected),
                "{unseen:?}"
            );
        }
    }
}

#[tokio::test]
async fn an_oom_kill_is_remembered() {
    let kill = |pod: &str, count: u8| {
        let subject = format!("{{name: {pod}, uid: {pod}-uid, fieldPath: 'spec.containers{{main}}'}}");
        objects(&format!(
            "{WEB}- {{kind: Event, type: Warning, reason: OOMKilled, count: {count}, involvedObject: {subject}, lastTimestamp: '@130'}}"
        ))
    };
    let mut only_in_status = objects(WEB);
    let exit =
        objects("- {reason: OOMKilled, exitCode: 137, startedAt: '@131', finishedAt: '@130'}").remove(0);
    only_in_status[4]["status"]["containerStatuses"][0]["lastState"] = json!({"terminated": exit});

    for (cluster, expected, is_problem) in [
        (only_in_status, "Container main: it was OOMKilled 2 min ago; its memory limit is 20Mi", false),
        (kill("web-7d-bbbbb", 1), "Pod web-7d-bbbbb: is running and ready", false),
        (kill("web-7d-bbbbb", 3), "it was OOMKilled 3 times, last 2 min ago", true),
        (kill("web-7d-ccccc", 1), "it was OOMKilled 2 min ago, in a pod that no longer runs", false),
    ] {
        let explanation = explain(cluster, "deployment/web").await;
        assert!(
            explanation.to_string().contains(expected) && explanation.has_problem() == is_problem,
            "{explanation}"
        );
        assert!(has_kind(&explanation.causes, CauseKind::OutOfMemory), "{explanation}");
    }

    let of_neighbour = explain(kill("web-admin-7d-ccccc", 1), "deployment/web").await;
    assert!(of_neighbour.causes.is_empty(), "{of_neighbour}");
}

#[tokio::test]
async fn the_tag_is_doubted_only_if_the_registry_has_responded() {
    let explain_pull = |error: &str, labels: &str| {
        let yaml = format!(
            "
- {{kind: Node, metadata: {{name: n1, labels: {{{labels}}}}}, status: {{images: [{{names: ['r.example/app:1']}}]}}}}
- kind: Pod
  metadata: {{name: app}}
  spec: {{nodeName: n1, containers: [{{name: c, image: 'r.example/app:2'}}]}}
  status: {{phase: Pending, containerStatuses: [{{name: c, state: {{waiting: {{reason: ErrImagePull, message: '{error}'}}}}}}]}}"
        );
        explain(objects(&yaml), "pod/app")
    };

    for (error, is_doubted) in [
        ("https://r.example/v2/app/manifests/2: not found", true),
        ("failed to do request: proxy authorization required", false),
        ("proxyconnect tcp: Forbidden", false),
        (
            "https://mirror.example/v2/app/manifests/2: not found; failed to do request: connection refused",
            false,
        ),
        ("pull access denied, repository does not exist or may require authorization", false),
        ("something new", false),
    ] {
        let text = explain_pull(error, "").await.to_string();
        assert!(text.contains("tag is wrong") == is_doubted && !text.contains("skiff cluster"), "{text}");
    }

    let local = explain_pull("network is unreachable", "skiff.dev/local-cluster: 'true'").await.to_string();
    assert!(local.contains("skiff cluster network on"), "{local}");
}

#[tokio::test]
async fn a_patch_is_not_advised_if_a_dead_webhook_would_refuse_it() {
    let yaml = "
- {apiVersion: a.example/v1, kind: Pool, metadata: {name: p, deletionTimestamp: '@60', finalizers: [a.example/clean]}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  metadata: {name: left}
  webhooks:
  - name: check.a.example
    failurePolicy: Fail
    clientConfig: {service: {namespace: gone, name: hook}}
    rules: [{apiGroups: [a.example], operations: [UPDATE], resources: [pools]}]";

    let text = explain(objects(yaml), "pool/p").await.to_string();
    assert!(
        text.contains("kubectl delete validatingwebhookconfiguration left")
            && !text.contains("kubectl patch"),
        "{text}"
    );

    let restarting = format!(
        "{yaml}
- {{kind: Service, metadata: {{namespace: gone, name: hook}}}}
- {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{namespace: gone}}, addressType: IPv4, endpoints: []}}"
    );
    let text = explain(objects(&restarting), "pool/p").await.to_string();
    assert!(
        text.contains("skiff why validatingwebhookconfiguration/left") && !text.contains("kubectl"),
        "{text}"
    );

    for (old, new) in [
        ("Fail\n", "Ignore\n"),
        ("[UPDATE]", "[CREATE]"),
        ("[pools]", "[pools/status]"),
        ("failurePolicy: Fail", "objectSelector: {matchLabels: {checked: 'yes'}}"),
    ] {
        let text = explain(objects(&yaml.replace(old, new)), "pool/p").await.to_string();
        assert!(text.contains("kubectl patch") && !text.contains("webhook"), "{new}: {text}");
    }
}

#[tokio::test]
async fn a_connection_needs_the_agreement_of_the_nodes() {
    let source = ObjectQuery::parse("pod/web-7d-aaaaa").expect("a query");
    let connect = async |condition: &str, refused: &'static str| {
        let mut cluster = objects(WEB);
        if condition == "NetworkPolicyDegraded" {
            cluster.extend(objects(&format!("- {POLICIES_DEGRADED}")));
        } else {
            cluster[0]["status"]["conditions"] = json!([{"type": condition, "status": "True"}]);
        }
        cluster[4]["log"] =
            json!({"kind": "ListeningSockets", "items": [{"address": "0.0.0.0", "port": 80}]})
                .to_string()
                .into();
        let api = api_refusing(cluster, refused, 403);
        why::explain_connection(&api, "shop", &source, "pod/web-7d-bbbbb:80")
            .await
            .expect("an explanation")
            .to_string()
    };

    for (condition, refused, expected) in [
        ("Ready", "", "aaaaa can reach"),
        ("DiskPressure", "", "aaaaa can reach"),
        ("PodNetworkProblem", "", "probably cannot reach"),
        ("KubeletUnreachable", "", "aaaaa can reach"),
        ("ProcessProblem", "", "as far as could be checked"),
        ("NetworkPolicyDegraded", "", "cannot enforce NetworkPolicies"),
        ("Ready", "nodes", "as far as could be checked"),
    ] {
        let text = connect(condition, refused).await;
        assert!(text.contains(expected), "{condition}: {text}");
    }
}

#[tokio::test]
async fn a_namespace_has_the_problems_of_its_nodes() {
    let mut cluster = objects(WEB);
    cluster[0]["status"]["conditions"] = json!([{"type": "PodNetworkProblem", "status": "True"}]);
    let api = api_of(cluster);

    for (namespace, expected) in [("shop", 1), ("other", 0)] {
        for list in [why::explain_problems, why::explain_unhealthy] {
            let (found, _) = list(&api, Some(namespace)).await.expect("a list");
            assert_eq!(found.iter().filter(|one| one.kind == "Node").count(), expected, "{namespace}");
        }
    }
}
