//! The command `skiff what-if`.

mod arguments;
mod flags;
mod manifests;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use api_machinery::{meta, terminal};
use import::copy::Objects;
use serde_json::Value;
use tokio::time::timeout;

use crate::change::Change;
use crate::forecast::{Forecast, Verdict};
use crate::gitops::{Deployer, Sync};
use crate::output::{self, Survey};
use crate::prepare::{Options, PreparedCluster};
use crate::progress::Progress;
use crate::release::{Manifests, Release};
use crate::report::{self, Line};
use crate::{images, trials};
pub use flags::WhatIfFlags;
use flags::{ChangeFlags, Output, Unit};

/// The exit code of every error, since 1 means that the change does harm.
pub const CANNOT_TELL: u8 = 2;

/// A report for all formats.
struct Report {
    verdict: Verdict,
    outline: Vec<Line>,
    json: Value,
}

/// Runs the command. `data_dir` gives the data directory of a server on this machine.
pub fn run(flags: &WhatIfFlags, data_dir: fn() -> Result<PathBuf>) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let progress = Progress::default();
    let outcome = runtime.block_on(Box::pin(async {
        tokio::select! {
            biased;
            () = small_code::fatal_panic() => Err(anyhow!("a task has panicked; see above")),
            outcome = build_report(flags, data_dir, &progress) => outcome,
            never = progress.show() => match never {},
        }
    }));
    runtime.shutdown_background();
    Progress::clear();

    match (&outcome, flags.output) {
        (Ok(report), Output::Text) => why::command::print(&report::to_text(&report.outline))?,
        (Ok(report), Output::Markdown) => why::command::print(&report::to_markdown(&report.outline))?,
        (Ok(report), Output::Json) => why::command::print(&(terminal::json(&report.json) + "\n"))?,
        (Err(error), Output::Json) => println!("{}", terminal::json(&output::error_json(error))),
        (Err(error), Output::Markdown) => {
            let summary = why::text!("Cannot tell: {}", why::Quoted::new(&format!("{error:#}")));
            why::command::print(&report::to_markdown(&[Line::Summary(summary)]))?;
        }
        (Err(_), Output::Text) => {}
    }

    // An error may repeat what others wrote, which must not begin a line.
    let report = outcome.map_err(|error| anyhow!(terminal::escape(&format!("{error:#}"))))?;
    Ok(match report.verdict {
        Verdict::Safe => ExitCode::SUCCESS,
        Verdict::Unsafe => ExitCode::FAILURE,
        Verdict::Unknown => ExitCode::from(CANNOT_TELL),
    })
}

async fn build_report(
    flags: &WhatIfFlags,
    data_dir: fn() -> Result<PathBuf>,
    progress: &Progress,
) -> Result<Report> {
    let manifests = read_arguments(flags).await?;
    let (mut cluster, namespace) = open_cluster(flags, &manifests, data_dir, progress).await?;
    if matches!(flags.change, ChangeFlags::Apply { check_images: true, .. }) {
        progress.set("Looking up the new images".to_owned());
        cluster.images = images::look_up_new(&manifests.objects, &namespace, &cluster.state).await;
    }
    let cluster = Arc::new(cluster);

    let suspected_release = match &flags.change {
        ChangeFlags::Apply { release: None, plain: false, deployer: None, from, .. } if from.is_empty() => {
            manifests.suspected_release(&namespace, &cluster.state.objects)
        }
        _ => None,
    };
    let change = match &flags.change {
        ChangeFlags::Apply { files, release, plain, deployer, force_conflicts, .. } => {
            // kustomize can render a chart, and is applied with kubectl all the same.
            let is_chart = !plain && files.kustomize.is_none() && manifests.are_rendered_by_helm();
            let live = &cluster.state.objects;
            let is_gitops = deployer.is_some()
                || (manifests.previous.is_some()
                    && !(is_chart && is_only_of_helm(&manifests, &namespace, live)))
                || (!plain && has_gitops_marks(&manifests, is_chart, &namespace, live));

            if release.is_some() || (is_chart && !is_gitops) {
                let mut release =
                    Release::plan(manifests, release.as_deref(), &namespace, live, &cluster.secret_labels)?;
                if *force_conflicts {
                    release.force_conflicts();
                }
                Change::Release(Box::new(release))
            } else if is_gitops {
                let has_read = |resource: &str, namespace: &str| cluster.has_read(resource, namespace);
                let Manifests { objects, previous, .. } = manifests;
                Change::Sync(Sync::plan(objects, previous, *deployer, &namespace, live, &has_read))
            } else {
                Change::Apply { objects: manifests.objects, namespace }
            }
        }
        ChangeFlags::Delete { words, ignore_not_found, .. } if words.is_empty() => Change::Delete(
            arguments::targets_of_manifests(&manifests.objects, &namespace, *ignore_not_found, &cluster)?,
        ),
        ChangeFlags::Delete { words, .. } => Change::Delete(arguments::targets(words, &namespace)?),
        ChangeFlags::Scale { words, replicas } => {
            Change::Scale(arguments::targets(words, &namespace)?, *replicas)
        }
        ChangeFlags::Drain(nodes) => Change::Drain(arguments::select_old_nodes(nodes, &cluster)?),
        ChangeFlags::UpgradeNodes { nodes, surge } => Change::UpgradeNodes {
            nodes: arguments::select_old_nodes(nodes, &cluster)?,
            surge: usize::from(*surge),
        },
        ChangeFlags::Lose { nodes, each: None } => Change::Lose(arguments::select_nodes(nodes, &cluster)?),
        ChangeFlags::Lose { nodes, each: Some(unit) } => {
            let nodes = arguments::select_nodes(nodes, &cluster)?;
            return survey_losses(flags, &cluster, nodes, *unit, progress).await;
        }
    };

    let mut forecast = forecast(flags, &cluster, change, progress).await?;
    if let Some(name) = suspected_release {
        forecast.add_unknown(why::text!(
            "As an upgrade of the release {}, it would delete objects; pass --release NAME or --plain.",
            name
        ));
    }
    Ok(Report { verdict: forecast.verdict, outline: forecast.outline(), json: forecast.to_json() })
}

/// Whether Helm has installed the objects, and neither Argo CD nor a Kustomization has taken them over since.
fn is_only_of_helm(manifests: &Manifests, namespace: &str, live: &Objects) -> bool {
    manifests.are_installed_by_helm(namespace, live)
        && Deployer::of_live(&manifests.objects, namespace, live).is_none()
}

/// Argo CD renders a chart and applies the objects itself, which only the live ones may show.
fn has_gitops_marks(manifests: &Manifests, is_chart: bool, namespace: &str, live: &Objects) -> bool {
    let is_marked = Deployer::named_by(&manifests.objects).is_some()
        || (is_chart && Deployer::of_live(&manifests.objects, namespace, live).is_some());
    is_marked && !manifests.are_installed_by_helm(namespace, live)
}

/// Forecasts the loss of each node or zone by itself.
async fn survey_losses(
    flags: &WhatIfFlags,
    cluster: &Arc<PreparedCluster>,
    nodes: Vec<String>,
    unit: Unit,
    progress: &Progress,
) -> Result<Report> {
    let mut forecasts = Vec::new();
    for (name, group) in arguments::group_nodes(nodes, unit, cluster)? {
        forecasts.push((name, forecast(flags, cluster, Change::Lose(group), progress).await?));
    }

    let survey = Survey { unit: if unit == Unit::Node { "node" } else { "zone" }, forecasts };
    Ok(Report { verdict: survey.verdict(), outline: survey.outline(), json: survey.to_json() })
}

/// Reads the manifests, if any, and reports mistakes in the arguments before the cluster is read.
async fn read_arguments(flags: &WhatIfFlags) -> Result<Manifests> {
    match &flags.change {
        ChangeFlags::Delete { words, .. } | ChangeFlags::Scale { words, .. } if !words.is_empty() => {
            arguments::targets(words, "")?;
        }
        ChangeFlags::Apply { files, from, .. } if !from.is_empty() => {
            let previous = Some(manifests::read_previous(from, files, flags.timeout).await?);
            // A commit may remove a whole application.
            return Ok(Manifests { previous, ..manifests::read(files, flags.timeout).await? });
        }
        ChangeFlags::Apply { files, .. } | ChangeFlags::Delete { files, .. } => {
            let manifests = manifests::read(files, flags.timeout).await?;
            ensure!(!manifests.objects.is_empty(), "no objects passed to apply");
            return Ok(manifests);
        }
        ChangeFlags::Drain(nodes)
        | ChangeFlags::UpgradeNodes { nodes, .. }
        | ChangeFlags::Lose { nodes, each: None } => {
            let has_selector = nodes.selector.as_ref().is_some_and(|selector| !selector.trim().is_empty());
            ensure!(has_selector || !nodes.names.is_empty(), "name a node, or select some with --selector");
        }
        ChangeFlags::Lose { .. } | ChangeFlags::Scale { .. } => {}
    }
    Ok(Manifests::default())
}

/// Returns the copy, and the namespace of objects that name none.
async fn open_cluster(
    flags: &WhatIfFlags,
    manifests: &Manifests,
    data_dir: fn() -> Result<PathBuf>,
    progress: &Progress,
) -> Result<(PreparedCluster, String)> {
    let mut options = Options {
        added_nodes: flags.add_node.clone(),
        trusted_webhooks: flags.trust_webhook.clone(),
        accepted: flags.accept.clone(),
        trials: flags.trials,
        own_namespaces: Vec::new(),
        inspects_pods: matches!(flags.change, ChangeFlags::Apply { .. }),
    };
    if let Some(path) = &flags.snapshot {
        let copy = import::copy::read_snapshot(path, flags.etcd_snapshot_passphrase_file.as_deref())
            .context("--snapshot")?;
        let namespace = flags.namespace.clone().unwrap_or_else(|| "default".to_owned());
        return Ok((PreparedCluster::new(copy, options)?, namespace));
    }

    let session = flags.kubeconfig.connect(flags.namespace.clone(), data_dir)?;
    let objects = manifests.objects.iter().chain(manifests.previous.iter().flatten());
    for namespace in objects.map(meta::namespace).chain([session.namespace.as_str()]) {
        if !namespace.is_empty() && !options.own_namespaces.iter().any(|known| known == namespace) {
            options.own_namespaces.push(namespace.to_owned());
        }
    }

    let cluster = timeout(flags.timeout, trials::read_cluster(&session.client, options, progress))
        .await
        .unwrap_or_else(|_| Err(anyhow!("it takes longer than --timeout")))
        .with_context(|| format!("cannot copy the cluster at {}", session.address))?;
    Ok((cluster, session.namespace))
}

async fn forecast(
    flags: &WhatIfFlags,
    cluster: &Arc<PreparedCluster>,
    change: Change,
    progress: &Progress,
) -> Result<Forecast> {
    let forecast = timeout(flags.timeout, trials::forecast(cluster, change, progress)).await;
    forecast.unwrap_or_else(|_| Err(anyhow!("the forecast takes longer than --timeout")))
}
