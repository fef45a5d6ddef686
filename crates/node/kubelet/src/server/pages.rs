//! Routes and serves the endpoints other than streams.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_machinery::query::parameter;
use cri::messages::ContainerState;
use futures::TryStreamExt;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use instrumentation::Component;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::deleted_volumes::{LIST_PATH, MAX_LIST_BYTES};
use serde_json::{Value, json};
use tokio_util::io::ReaderStream;

use super::log_query::LogQuery;
use super::{Body, ErrorResponse, ServerState, kubelet_metrics, text_response};
use crate::node::stats::StatsError;
use crate::node::stats::prometheus::resource_metrics;
use crate::node::stats::summary::summary;
use crate::shared::metrics::Page as Metrics;
use crate::shared::runtime::{CONTAINER_NAME, POD_NAME, POD_NAMESPACE, POD_UID};

const NODE_LOGS: &str = "/var/log";
/// The `syncloop` check fails if the node status was not computed for this long.
const SYNC_LOOP_TIMEOUT: Duration = Duration::from_secs(300);
const HEALTH_CHECKS: [&str; 3] = ["ping", "log", "syncloop"];

pub(super) enum Page<'a> {
    ContainerLogs { namespace: &'a str, pod: &'a str, container: &'a str },
    Health(Option<&'a str>),
    Pods,
    RunningPods,
    Summary,
    KubeletMetrics,
    ResourceMetrics,
    Cadvisor,
    ProbeMetrics,
    Slis,
    Config,
    DeletedVolumes { namespace: Option<&'a str>, claim: Option<&'a str> },
    NodeLogs(PathBuf),
}

impl<'a> Page<'a> {
    pub fn of(path: &[&'a str]) -> Option<Page<'a>> {
        if let ["containerLogs", namespace, pod, container] = *path {
            return Some(Page::ContainerLogs { namespace, pod, container });
        }

        // A trailing slash is ignored.
        let path = match path {
            [first @ .., ""] if !first.is_empty() => first,
            other => other,
        };
        Some(match path {
            ["healthz"] => Page::Health(None),
            ["healthz", part] if HEALTH_CHECKS.contains(part) => Page::Health(Some(part)),
            ["pods"] => Page::Pods,
            ["runningpods"] => Page::RunningPods,
            ["stats", "summary"] => Page::Summary,
            ["metrics"] => Page::KubeletMetrics,
            ["metrics", "resource"] => Page::ResourceMetrics,
            ["metrics", "cadvisor"] => Page::Cadvisor,
            ["metrics", "probes"] => Page::ProbeMetrics,
            ["metrics", "slis"] => Page::Slis,
            ["configz"] => Page::Config,
            [LIST_PATH, rest @ ..] if rest.len() <= 2 => {
                Page::DeletedVolumes { namespace: rest.first().copied(), claim: rest.get(1).copied() }
            }
            ["logs", rest @ ..] => Page::NodeLogs(rest.iter().collect()),
            _ => return None,
        })
    }
}

pub(super) async fn serve(
    server: &ServerState,
    page: &Page<'_>,
    query: &str,
) -> Result<Response<Body>, ErrorResponse> {
    let is_set = |name: &str| parameter(query, name).is_some_and(|value| value == "true");
    match page {
        Page::ContainerLogs { namespace, pod, .. } if is_set("sockets") => {
            let sockets = super::sockets::list(server, namespace, pod).await;
            json_response(&sockets.map_err(|error| (StatusCode::BAD_REQUEST, format!("{error:#}")))?)
        }
        Page::ContainerLogs { namespace, pod, container } => {
            super::serve_container_log(server, namespace, pod, container, query).await
        }
        Page::Health(part) => {
            Ok(run_health_checks(*part, is_verbose(query), server.last_status_time.borrow().elapsed()))
        }
        Page::Pods => {
            json_response(&pod_list(server.all_pods().iter().map(AsRef::as_ref).collect::<Vec<&Pod>>()))
        }
        Page::RunningPods => running_pods(server).await,
        Page::Summary => stats_summary(server, is_set("only_cpu_and_memory")).await,
        Page::KubeletMetrics => Ok(prometheus_response(kubelet_metrics::page(server).await)),
        Page::ResourceMetrics => {
            let samples = server.stats.samples().await.map_err(stats_error)?;
            Ok(prometheus_response(resource_metrics(&samples.now)))
        }
        Page::Cadvisor => Ok(prometheus_response(server.stats.cadvisor_page().await.map_err(stats_error)?)),
        Page::ProbeMetrics => {
            let mut page = Metrics::default();
            server.probe_counts.write(&mut page);
            Ok(prometheus_response(page.text()))
        }
        Page::Slis => {
            // Run for the results that it records, which this page reports.
            run_health_checks(None, false, server.last_status_time.borrow().elapsed());
            Ok(prometheus_response(Component::Kubelet.slis_page().text()))
        }
        Page::Config => json_response(&json!({"kubeletconfig": server.config})),
        Page::DeletedVolumes { namespace, claim } => {
            let report = server.deleted_volumes.report(*namespace, *claim);
            Ok(text_response(StatusCode::OK, report.encode(MAX_LIST_BYTES)))
        }
        Page::NodeLogs(path) if server.endpoints.log_query => query_node_logs(path, query).await,
        Page::NodeLogs(path) => node_log(Path::new(NODE_LOGS), path).await,
    }
}

fn stats_error(error: StatsError) -> ErrorResponse {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

pub(super) fn is_verbose(query: &str) -> bool {
    parameter(query, "verbose").is_some()
}

/// Only `syncloop` can fail; the other checks pass if the server responds.
pub(super) fn run_health_checks(
    only_check: Option<&str>,
    verbose: bool,
    since_status: Duration,
) -> Response<Body> {
    let checks: Vec<_> = HEALTH_CHECKS
        .into_iter()
        .filter(|name| only_check.is_none_or(|only_check| only_check == *name))
        .collect();
    let passes = |name: &str| name != "syncloop" || since_status < SYNC_LOOP_TIMEOUT;
    for name in &checks {
        Component::Kubelet.record_health_check("healthz", name, passes(name));
    }

    let all_pass = checks.iter().all(|name| passes(name));
    if all_pass && !verbose {
        return text_response(StatusCode::OK, "ok");
    }

    let mut lines = String::new();
    for name in checks {
        if passes(name) {
            lines += &format!("[+]{name} ok\n");
        } else {
            lines += &format!("[-]{name} failed: reason withheld\n");
        }
    }
    if all_pass {
        text_response(StatusCode::OK, format!("{lines}healthz check passed\n"))
    } else {
        text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{lines}healthz check failed"))
    }
}

/// Not built with `json!`, which would compile a second encoder for pods.
#[derive(serde::Serialize)]
#[serde(rename_all = "camelCase")]
struct PodList<T> {
    kind: &'static str,
    api_version: &'static str,
    metadata: Value,
    items: Vec<T>,
}

fn pod_list<T>(items: Vec<T>) -> PodList<T> {
    PodList { kind: "PodList", api_version: "v1", metadata: json!({}), items }
}

/// `/runningpods`: pods with running containers according to the runtime, whether or not the API server has them.
async fn running_pods(server: &ServerState) -> Result<Response<Body>, ErrorResponse> {
    let containers = server.runtime.containers(None).await;
    let containers = containers.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;

    let mut pods = std::collections::BTreeMap::<String, Value>::new();
    for container in containers.iter().filter(|found| found.state() == ContainerState::ContainerRunning) {
        let label = |name: &str| container.labels.get(name).cloned().unwrap_or_default();
        let pod = pods.entry(label(POD_UID)).or_insert_with(|| {
            json!({
                "metadata": {"name": label(POD_NAME), "namespace": label(POD_NAMESPACE), "uid": label(POD_UID)},
                "spec": {"containers": []},
                "status": {},
            })
        });
        let image = container.image.clone().unwrap_or_default().image;
        if let Some(list) = pod["spec"]["containers"].as_array_mut() {
            list.push(json!({"name": label(CONTAINER_NAME), "image": image, "resources": {}}));
        }
    }

    json_response(&pod_list(pods.into_values().collect::<Vec<_>>()))
}

/// `/stats/summary`
async fn stats_summary(
    server: &ServerState,
    only_cpu_and_memory: bool,
) -> Result<Response<Body>, ErrorResponse> {
    let disks =
        if only_cpu_and_memory { None } else { Some(server.stats.disks().await.map_err(stats_error)?) };
    let samples = server.stats.samples().await.map_err(stats_error)?;
    json_response(&summary(server.stats.node(), &samples, disks.as_deref()))
}

fn json_response(value: &impl serde::Serialize) -> Result<Response<Body>, ErrorResponse> {
    let body = serde_json::to_string(value);
    let body = body.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(response_with_type("application/json", body))
}

fn prometheus_response(body: String) -> Response<Body> {
    response_with_type(instrumentation::CONTENT_TYPE, body)
}

fn response_with_type(kind: &'static str, body: String) -> Response<Body> {
    let mut response = text_response(StatusCode::OK, body);
    response.headers_mut().insert(http::header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

async fn query_node_logs(path: &Path, query: &str) -> Result<Response<Body>, ErrorResponse> {
    let root = Path::new(NODE_LOGS);
    let Some(query) = LogQuery::parse(query)? else { return node_log(root, path).await };
    if !path.as_os_str().is_empty() {
        return Err((StatusCode::NOT_ACCEPTABLE, "path not allowed in query mode".to_owned()));
    }

    query.validate(root)?;
    match query.file() {
        Some(file) => node_log(root, file).await,
        None => {
            Ok(text_response(StatusCode::OK, query.read_services(&host::process::LinuxRunner, root).await))
        }
    }
}

/// A file or directory listing of the node's logs. No path can escape `root`.
async fn node_log(root: &Path, path: &Path) -> Result<Response<Body>, ErrorResponse> {
    let refuse = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
            (StatusCode::NOT_FOUND, "404 page not found".to_owned())
        }
        _ => (StatusCode::FORBIDDEN, "403 Forbidden".to_owned()),
    };
    let file = host::files::read_beneath(root, path).map_err(refuse)?;

    if file.metadata().map_err(refuse)?.is_dir() {
        let names = host::files::list_names(&file).map_err(refuse)?;
        let lines: String =
            names.iter().map(|name| format!("<a href=\"{0}\">{0}</a>\n", escape_html(name))).collect();
        return Ok(response_with_type(
            "text/html; charset=utf-8",
            format!("<!doctype html>\n<pre>\n{lines}</pre>\n"),
        ));
    }

    let chunks = ReaderStream::new(tokio::fs::File::from_std(file.into_std())).map_ok(Frame::data);
    let mut response = text_response(StatusCode::OK, "");
    *response.body_mut() = BodyExt::boxed_unsync(StreamBody::new(chunks));
    Ok(response)
}

fn escape_html(name: &str) -> String {
    name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn get(root: &Path, path: &str) -> (u16, String) {
        match node_log(root, Path::new(path)).await {
            Ok(response) => {
                let body = response.into_body().collect().await.expect("readable").to_bytes();
                (200, String::from_utf8(body.to_vec()).expect("text"))
            }
            Err((status, body)) => (status.as_u16(), body),
        }
    }

    #[tokio::test]
    async fn a_kubelet_that_hangs_is_not_healthy() {
        let send_request = async |part, verbose, minutes: u64| {
            let response = run_health_checks(part, verbose, Duration::from_secs(60 * minutes));
            let code = response.status().as_u16();
            let body = response.into_body().collect().await.expect("readable").to_bytes();
            (code, String::from_utf8(body.to_vec()).expect("text"))
        };
        assert_eq!(send_request(None, false, 0).await, (200, "ok".to_owned()));
        assert_eq!(send_request(Some("ping"), false, 9).await, (200, "ok".to_owned()));
        let (code, body) = send_request(None, false, 9).await;
        assert!(code == 500 && body.contains("[+]ping ok\n[+]log ok\n[-]syncloop failed"), "{body}");
        assert_eq!(send_request(Some("syncloop"), true, 1).await.1, "[+]syncloop ok\nhealthz check passed\n");
    }

    #[tokio::test]
    async fn node_logs_stay_in_their_directory() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let root = dir.path().join("log");
        std::fs::create_dir_all(root.join("pods")).expect("made");
        std::fs::write(root.join("pods/<a>.log"), "words\n").expect("written");
        std::fs::write(dir.path().join("secret"), "secret").expect("written");
        std::os::unix::fs::symlink("../secret", root.join("out")).expect("linked");
        std::os::unix::fs::symlink("/etc", root.join("etc")).expect("linked");
        std::os::unix::fs::symlink("pods/<a>.log", root.join("in")).expect("linked");
        assert_eq!(get(&root, "pods/<a>.log").await, (200, "words\n".to_owned()));
        assert_eq!(get(&root, "in").await.0, 200);
        let (code, page) = get(&root, "").await;
        assert!(code == 200 && page.contains("<a href=\"pods/\">pods/</a>"), "{page}");
        assert!(get(&root, "pods").await.1.contains("&lt;a&gt;.log"));
        for (path, code) in
            [("../secret", 403), ("out", 403), ("etc/passwd", 403), ("/etc/passwd", 403), ("none", 404)]
        {
            assert_eq!(get(&root, path).await.0, code, "{path}");
        }
    }
}
