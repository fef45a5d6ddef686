//! `skiff cluster export-logs`: what it takes to understand a failure in CI, in a form that can be published.
//!
//! Files are chosen by name, so no key or kubeconfig is among them. Of pods there is the status, since a spec has variables and
//! arguments. The values of all Secrets are replaced wherever they appear.

mod files;
mod redaction;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api_client::Api;
use api_client::api::{Object, to_json_value};
use clap::Args;
use host::process::{Command, LinuxRunner, Runner};
use k8s_openapi::api::core::v1::{Event, Node, Pod, Secret};
use kube::api::ListParams;
use serde_json::{Value, json};

use self::files::Log;
use self::redaction::Redactor;
use crate::layout::Layout;
use crate::{nodes, progress};

const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const WHY_TIMEOUT: Duration = Duration::from_secs(120);

/// Flags of `skiff cluster export-logs`.
#[derive(Args, Clone, Debug)]
pub struct ExportFlags {
    /// Directory to create, or an empty one; defaults to skiff-logs-NAME
    directory: Option<PathBuf>,
    /// Leave the values of Secrets in the logs, and export containers' logs also if the API server is down
    #[arg(long)]
    unredacted: bool,
}

struct Export<'a> {
    layout: &'a Layout,
    directory: PathBuf,
    redactor: Redactor,
    /// What was left out, and why. A broken cluster is the usual case, so none of it fails the command.
    omissions: Vec<String>,
}

pub async fn run(layout: &Layout, flags: ExportFlags) -> Result<()> {
    let nodes = layout.nodes()?;
    let directory = flags.directory.unwrap_or_else(|| format!("skiff-logs-{}", layout.name).into());
    create_empty_directory(&directory)?;
    let mut export = Export { layout, directory, redactor: Redactor::default(), omissions: Vec::new() };

    let client = connect(layout);
    let mut is_safe = true;
    if !flags.unredacted {
        export.learn_tokens(&nodes)?;
        if let Err(error) = export.learn_secrets(&client).await {
            export.omit(
                "the objects and the containers' logs, which need the Secrets for redaction, or --unredacted",
                &error,
            );
            is_safe = false;
        }
    }

    export.copy(files::own_logs(&nodes))?;
    if is_safe {
        for node in &nodes {
            match files::container_logs(layout, node) {
                Ok(logs) => export.copy(logs)?,
                Err(error) => export.omit(&format!("the containers' logs of {node}"), &error.into()),
            }
        }
        match &client {
            Ok(client) => export.save_objects(client).await?,
            Err(error) => export.omit("the objects", error),
        }
    }

    if !export.omissions.is_empty() {
        export.write(Path::new("omitted.txt"), (export.omissions.join("\n") + "\n").as_bytes())?;
    }
    println!("exported the logs of {layout} to {}", export.directory.display());
    Ok(())
}

fn create_empty_directory(directory: &Path) -> Result<()> {
    let failed = || format!("cannot create {}", directory.display());
    std::fs::create_dir_all(directory).with_context(failed)?;
    let is_empty = std::fs::read_dir(directory).with_context(failed)?.next().is_none();
    ensure!(is_empty, "{} is not empty; name another directory", directory.display());
    Ok(())
}

fn connect(layout: &Layout) -> Result<kube::Client> {
    nodes::require_server(layout)?;
    Ok(api_client::connect::from_kubeconfig(&layout.kubeconfig())?)
}

async fn list<K: Object<DynamicType = ()>>(client: &kube::Client) -> Result<Vec<K>> {
    let api = Api::<K>::all(client.clone());
    let listed = tokio::time::timeout(LIST_TIMEOUT, api.list(&ListParams::default())).await;
    Ok(listed.context("the API server does not respond")??.items)
}

fn summarize_pod(pod: &Pod) -> Result<Value> {
    let mut pod = to_json_value(pod)?;
    let Value::Object(mut metadata) = pod["metadata"].take() else { return Ok(Value::Null) };
    // kubectl keeps a copy of the spec in an annotation.
    metadata.remove("annotations");
    metadata.remove("managedFields");
    Ok(json!({"metadata": metadata, "spec": {"nodeName": pod["spec"]["nodeName"]}, "status": pod["status"]}))
}

impl Export<'_> {
    fn learn_tokens(&mut self, nodes: &[String]) -> Result<()> {
        for node in nodes {
            let token = self.layout.node_token(node);
            let path = token.strip_prefix(&self.layout.directory)?;
            let read =
                files::read(self.layout, path).with_context(|| format!("cannot read {}", token.display()))?;
            self.redactor.add(&read.unwrap_or_default());
        }
        Ok(())
    }

    async fn learn_secrets(&mut self, client: &Result<kube::Client>) -> Result<()> {
        let client = client.as_ref().map_err(|error| anyhow::anyhow!("{error:#}"))?;
        for secret in list::<Secret>(client).await? {
            for (key, value) in secret.data.unwrap_or_default() {
                // That of a service account's token, which would hide the name wherever it is.
                if key != "namespace" {
                    self.redactor.add(&value.0);
                }
            }
        }
        Ok(())
    }

    fn copy(&mut self, logs: Vec<Log>) -> Result<()> {
        for log in logs {
            match files::read(self.layout, &log.source) {
                Ok(Some(text)) => self.write(&log.target, &text)?,
                Ok(None) => {}
                Err(error) => self.omit(&format!("{:?}", log.source), &error.into()),
            }
        }
        Ok(())
    }

    async fn save_objects(&mut self, client: &kube::Client) -> Result<()> {
        let nodes = list::<Node>(client).await.and_then(|nodes| Ok(to_json_value(&nodes)?));
        let pods = list::<Pod>(client).await.and_then(|pods| pods.iter().map(summarize_pod).collect());
        let events = list::<Event>(client).await.and_then(|events| Ok(to_json_value(&events)?));

        let encode = |objects: Result<Value>| objects.map(|objects| format!("{objects:#}\n").into_bytes());
        let why = self.run_why().await;
        for (name, contents) in [
            ("nodes.json", encode(nodes)),
            ("pods.json", encode(pods)),
            ("events.json", encode(events)),
            ("why.txt", why),
        ] {
            match contents {
                Ok(contents) => self.write(Path::new(name), &contents)?,
                Err(error) => self.omit(name, &error),
            }
        }
        Ok(())
    }

    async fn run_why(&self) -> Result<Vec<u8>> {
        let command = Command::new(std::env::current_exe().context("cannot find the running executable")?)
            .args(["why", "--all-namespaces", "--kubeconfig"])
            .args([self.layout.kubeconfig()])
            .timeout(WHY_TIMEOUT);
        let output = LinuxRunner.output(&command).await?;
        Ok([output.stdout, output.stderr].concat())
    }

    fn write(&self, name: &Path, contents: &[u8]) -> Result<()> {
        let path = self.directory.join(name);
        let failed = || format!("cannot write {}", path.display());
        std::fs::create_dir_all(path.parent().unwrap_or(&self.directory)).with_context(failed)?;
        std::fs::write(&path, self.redactor.redact(contents)).with_context(failed)
    }

    fn omit(&mut self, what: &str, error: &anyhow::Error) {
        let line = format!("left out {what}: {error:#}");
        progress::note(&format!("warning: {line}"));
        self.omissions.push(line);
    }
}
