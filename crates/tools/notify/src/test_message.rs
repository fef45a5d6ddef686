//! `skiff notify test`. The command creates a ConfigMap, and each server that has a URL tries it and writes the outcome there.
//! So the test has the servers' own settings, proxy and network.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::Context;
use api_machinery::meta;
use api_machinery::terminal::escape;
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::Method;
use http::header::CONTENT_TYPE;
use kube::Client;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use transport::retry::Backoff;
use why::{ObjectName, RootCause};

use crate::incidents::{Due, Incident, Severity, Status};
use crate::message::Message;
use crate::{Config, changes};

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const LABEL: &str = "skiff.dev/notification-test";
const SERVER_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases?labelSelector=apiserver.kubernetes.io%2Fidentity%3Dkube-apiserver";
/// Longer than a server waits for its receiver.
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a server has tried.
#[derive(Serialize, Deserialize)]
struct Attempt {
    outcome: String,
    has_succeeded: bool,
}

async fn write(client: &Client, method: Method, path: &str, body: &Value) -> Result<Value> {
    let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let request = http::Request::builder().method(method).uri(path).header(CONTENT_TYPE, kind);
    let response = client.request_text(request.body(body.to_string().into_bytes())?).await;
    Ok(serde_json::from_str(&response.map_err(why::Error::from)?)?)
}

/// The command.
pub fn run(client: Client) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        // A server with the embedded store has no Lease.
        let leases = why::list_metadata(&client, SERVER_LEASES).await.context("cannot count the servers")?;
        let servers = leases.array_field("items").len().max(1);

        let request =
            json!({"metadata": {"generateName": "skiff-notification-test-", "labels": {LABEL: ""}}});
        let created =
            write(&client, Method::POST, CONFIG_MAPS, &request).await.context("cannot request the test")?;
        let path = format!("{CONFIG_MAPS}/{}", meta::name(&created));

        let responses = wait_for_responses(&client, &path, servers).await;
        write(&client, Method::DELETE, &path, &json!({}))
            .await
            .context("cannot delete the test's ConfigMap")?;
        print_responses(&responses?, servers)
    })
}

async fn wait_for_responses(
    client: &Client,
    path: &str,
    servers: usize,
) -> Result<serde_json::Map<String, Value>> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let responses = why::read_json(client, path).await?["data"].as_object().cloned().unwrap_or_default();
        if responses.len() >= servers || Instant::now() >= deadline {
            return Ok(responses);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn print_responses(responses: &serde_json::Map<String, Value>, servers: usize) -> Result<()> {
    let mut has_succeeded = true;
    for (server, response) in responses {
        for attempt in serde_json::from_str::<Vec<Attempt>>(response.str_or_empty())? {
            println!("Server {server}: {}", escape(&attempt.outcome));
            has_succeeded &= attempt.has_succeeded;
        }
    }

    ensure!(
        responses.len() >= servers,
        "{} of {servers} servers did not respond; check that each runs, and has been restarted with notify-url in its config.yaml",
        servers - responses.len()
    );
    ensure!(has_succeeded, "the test has failed");
    Ok(())
}

/// A server's part. It runs until it is dropped.
pub fn serve(context: Context, config: Config) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if config.receiver.is_none() && config.heartbeat.is_none() {
            return std::future::pending().await;
        }

        let (sender, mut requests) = mpsc::channel(4);
        let responding = async {
            while let Some(name) = requests.recv().await {
                let attempts = json!(try_urls(&context, &config).await).to_string();
                let patch = json!({"data": {&config.server: attempts}});
                if let Err(error) =
                    write(&context.client, Method::PATCH, &format!("{CONFIG_MAPS}/{name}"), &patch).await
                {
                    tracing::warn!(%error, "failed to record the outcome of a test message");
                }
            }
        };
        tokio::join!(watch_requests(&context.client, sender), responding);
    })
}

async fn watch_requests(client: &Client, names: mpsc::Sender<String>) {
    let collection = format!("{CONFIG_MAPS}?labelSelector={LABEL}&");
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    loop {
        let mut pass_on = |change: Value| {
            if change["type"] == "ADDED" && names.try_send(meta::name(&change["object"]).to_owned()).is_err()
            {
                tracing::warn!("skipping a test message, since others are waiting");
            }
        };
        match changes::follow(client, &collection, "application/json", &mut pass_on).await {
            Ok(()) => backoff.reset(),
            Err(error) => tracing::debug!(%error, "the watch for test messages has failed"),
        }
        backoff.wait().await;
    }
}

async fn try_urls(context: &Context, config: &Config) -> Vec<Attempt> {
    let notifying = async {
        let Some(receiver) = &config.receiver else {
            return Attempt { outcome: "it has no --notify-url".to_owned(), has_succeeded: false };
        };

        let now = context.clock.now();
        let cause = RootCause { object: ObjectName::new("Server", "", &config.server), topic: String::new() };
        let text = format!("Server {} can send notifications. Nothing is wrong.", config.server);
        let due = Due { severity: Severity::Problem, since: now };
        let incident = Incident::new(context.entropy.uuid(), &config.cluster, cause, due, text);

        let sent =
            receiver.send(&Message { incident: &incident, status: Status::Test, dropped: 0 }, now).await;
        let format = format!("{:?}", receiver.format).to_lowercase();
        describe(&format!("test message in the format {format}"), receiver.endpoint.host(), sent)
    };
    let beating = async {
        let heartbeat = config.heartbeat.as_ref()?;
        Some(describe("heartbeat", heartbeat.host(), heartbeat.call(http::Request::new(Bytes::new())).await))
    };

    let (notified, beat) = tokio::join!(notifying, beating);
    [notified].into_iter().chain(beat).collect()
}

fn describe(what: &str, host: &str, outcome: Result<(), crate::receiver::SendError>) -> Attempt {
    match outcome {
        Ok(()) => Attempt { outcome: format!("{host} has accepted a {what}"), has_succeeded: true },
        Err(error) => Attempt { outcome: format!("a {what} has failed: {error}"), has_succeeded: false },
    }
}
