//! The causes that are found in logs, on the output of real programs in `captured.yaml`.

use api_machinery::clock::Clock;
use k8s_openapi::jiff::SignedDuration;
use serde::Deserialize;
use serde_json::{Value, json};
use why::{Cause, CauseKind, Explanation, ObjectQuery};

use crate::chains::api_of;

/// Its error names neither the call nor the port.
const UNEXPLAINED: [(&str, &str); 1] = [("low port", "Rust 1.95")];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Capture {
    cause: String,
    program: String,
    ran: String,
    log: String,
}

fn captures() -> Vec<Capture> {
    serde_saphyr::from_str(include_str!("captured.yaml")).expect("captures")
}

fn ago(seconds: i64) -> String {
    (Clock::system().now() - SignedDuration::from_secs(seconds)).to_string()
}

fn object(kind: &str, name: &str, mut contents: Value) -> Value {
    contents["apiVersion"] = "v1".into();
    contents["kind"] = kind.into();
    contents["metadata"] =
        json!({"name": name, "namespace": "shop", "uid": name, "creationTimestamp": ago(900)});
    contents
}

/// One pod for all faults, so that a rule can blame the wrong part of it. Its user is that of its image.
fn cluster(log: &str, is_ready: bool, variables: &Value) -> Vec<Value> {
    let running = json!({"running": {"startedAt": ago(600)}});
    let mut status = json!({"name": "main", "ready": is_ready, "state": running, "user": {"linux": {"uid": 1000, "gid": 1000}}});
    if !is_ready {
        status["state"] = json!({"waiting": {"reason": "CrashLoopBackOff"}});
        status["lastState"] =
            json!({"terminated": {"exitCode": 1, "startedAt": ago(60), "finishedAt": ago(60)}});
    }

    let mount = |name: &str, path: &str| json!({"name": name, "mountPath": path});
    let main = json!({
        "name": "main", "args": ["/srv/config/redis.conf"], "env": variables, "envFrom": [{"secretRef": {"name": "login"}}],
        "securityContext": {"readOnlyRootFilesystem": true},
        "volumeMounts": [
            mount("data", "/srv/data"), mount("config", "/srv/config"), mount("config", "/srv/app/settings.json"),
            mount("scratch", "/srv/scratch"), mount("data", "/var/lib/postgresql"),
        ],
    });
    let data = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    let volumes = json!([data, {"name": "config", "configMap": {"name": "config"}}, {"name": "scratch", "emptyDir": {"sizeLimit": "8Ki"}}]);
    let ready = |is_ready| json!([{"type": "Ready", "status": if is_ready { "True" } else { "False" }}]);
    let statuses = json!([status, {"name": "sidecar", "ready": true, "state": running}]);
    let service = |name, address, port| {
        object("Service", name, json!({"spec": {"clusterIP": address, "ports": [{"port": port}]}}))
    };

    vec![
        object(
            "Pod",
            "app",
            json!({
                "spec": {"nodeName": "a", "restartPolicy": "Always", "containers": [main, {"name": "sidecar"}], "volumes": volumes},
                "status": {"phase": "Running", "conditions": ready(is_ready), "containerStatuses": statuses},
                "log": log,
            }),
        ),
        object(
            "Pod",
            "old",
            json!({"spec": {"containers": [], "volumes": [data]}, "status": {"conditions": ready(true)}}),
        ),
        object(
            "ConfigMap",
            "config",
            json!({"data": {"app.yml": "", "nginx.conf": "", "redis.conf": "", "postgresql.conf": ""}}),
        ),
        // "secret\n"
        object("Secret", "login", json!({"data": {"API_TOKEN": "c2VjcmV0Cg=="}})),
        service("api", "10.43.0.7", 80),
        service("db", "10.43.0.20", 5432),
        service("cache", "10.43.0.21", 6379),
    ]
}

async fn explain(objects: Vec<Value>) -> Explanation {
    let query = ObjectQuery::parse("pod/app").expect("a query");
    why::explain_object(&api_of(objects), "shop", &query).await.expect("an explanation")
}

fn kinds(causes: &[Cause]) -> Vec<CauseKind> {
    let all = causes.iter().flat_map(|cause| [vec![cause.kind], kinds(&cause.because)].concat());
    all.filter(|kind| *kind != CauseKind::Other).collect()
}

/// The kind of cause, a part of its explanation, and for a connection its address.
fn expectation(cause: &str) -> (CauseKind, &'static str, &'static str) {
    match cause {
        "denied" => (CauseKind::Denied, "fsGroup", ""),
        "read-only root" => (CauseKind::ReadOnly, "readOnlyRootFilesystem", ""),
        "missing file" => (CauseKind::MissingFile, "Rename app.yml", ""),
        "directory" => (CauseKind::NotAFile, "add a subPath", ""),
        "invalid file" => (CauseKind::InvalidFile, "comes from ConfigMap config", ""),
        "full volume" => (CauseKind::FullVolume, "sizeLimit of 8Ki", ""),
        "locked volume" => (CauseKind::LockedVolume, "Pod old holds", ""),
        "low port" => (CauseKind::LowPort, "below 1024", ""),
        "port in use" => (CauseKind::PortInUse, "sidecar", ""),
        "service link" => (CauseKind::ServiceLink, "API_PORT", ""),
        "unset variable" => (CauseKind::UnsetVariable, "has no DB_POOL", ""),
        "newline" => (CauseKind::SecretNewline, "key API_TOKEN", ""),
        "unknown host" => (CauseKind::Unreachable, "Service databse does not exist", "databse:5432"),
        "wrong port" | "proxy" => (CauseKind::Unreachable, "has no port 5433", "db:5433"),
        "localhost" => (CauseKind::Unreachable, "Connect to the Service cache", "localhost:6379"),
        other => panic!("unknown cause {other}"),
    }
}

#[tokio::test]
async fn each_cause_is_found_in_the_words_of_each_program() {
    let mut misses = String::new();
    for Capture { cause, program, ran, log } in
        captures().into_iter().filter(|capture| capture.cause != "healthy")
    {
        let (kind, phrase, address) = expectation(&cause);
        // An address may be in a Secret, so it is in the spec only if the error has no trace of it.
        let is_in_log = log.contains(address.split(':').next().unwrap_or_default())
            || log.contains(":5433")
            || log.contains(":6379");
        let variables = if is_in_log { json!([]) } else { json!([{"name": "BACKEND", "value": address}]) };

        let explanation = explain(cluster(&log, false, &variables)).await;
        // The API serves the same log for the sidecar.
        let is_found = kinds(&explanation.causes[..1]) == [kind] && explanation.to_string().contains(phrase);
        if is_found == UNEXPLAINED.contains(&(&cause, &program)) {
            misses += &format!("{cause}, {program}, {ran}:\n{explanation}\n");
        }
    }
    assert!(misses.is_empty(), "\n{misses}");
}

#[tokio::test]
async fn the_errors_of_its_clients_do_not_make_a_ready_pod_broken() {
    let optional = json!([{"name": "TRACING_URL", "value": "http://jaeger:4318"}, {"name": "DATA_ENGINE", "value": "v1"}]);
    let healthy = Vec::from_iter(captures().into_iter().filter(|capture| capture.cause == "healthy"));
    assert!(healthy.len() >= 10);

    for Capture { program, ran, log, .. } in healthy {
        let explanation = explain(cluster(&log, true, &optional)).await;
        assert!(!explanation.has_problem(), "{program}, {ran}:\n{explanation}");
    }
}

#[tokio::test]
async fn a_ready_pod_is_broken_if_its_error_names_a_part_of_its_spec() {
    let mut explained = 0;
    for Capture { cause, program, log, .. } in captures() {
        let names_part = match cause.as_str() {
            "denied" => log.contains("/srv/data"),
            "read-only root" | "missing file" | "proxy" => true,
            _ => false,
        };
        if names_part {
            let explanation = explain(cluster(&log, true, &json!([]))).await;
            assert_eq!(
                kinds(&explanation.causes),
                [expectation(&cause).0],
                "{cause}, {program}:\n{explanation}"
            );
            explained += 1;
        }
    }
    assert!(explained > 20, "{explained}");
}

#[tokio::test]
async fn a_missing_socket_is_not_a_file_that_a_volume_hides() {
    let log = "dial unix /srv/data/csi.sock: connect: no such file or directory";
    let explanation = explain(cluster(log, false, &json!([]))).await;
    assert_eq!(kinds(&explanation.causes), [], "{explanation}");
}
