//! The command `skiff import`.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use clap::Args;

use crate::copy::{self, ClusterCopy, ReadOptions, Secrets};
use crate::plan::{self, Plan};
use crate::target::Target;

/// The most unreadable resources that an error names.
const MAX_ERRORS: usize = 10;

/// Flags of `skiff import`.
#[derive(Args, Clone, Debug)]
pub struct ImportFlags {
    /// Kubeconfig whose current context is an administrator of the old cluster, which is only read
    #[arg(long)]
    kubeconfig: PathBuf,
    /// Data directory of the new server
    #[arg(long, short = 'd', env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    data_dir: PathBuf,
    /// List what would be left out and imported, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Go on without these resources if they cannot be read, such as widgets.example.com
    #[arg(long, value_name = "RESOURCES", value_delimiter = ',')]
    skip_unreadable: Vec<String>,
}

/// Runs the command.
pub async fn run(flags: ImportFlags) -> Result<()> {
    let client = api_client::connect::from_kubeconfig(&flags.kubeconfig).context("--kubeconfig")?;
    let target = Target::open(&flags.data_dir);
    let target = match target {
        // Anyone who may read the old cluster can see the list.
        Err(error) if flags.dry_run => {
            tracing::warn!("the import itself would fail: {error:#}");
            None
        }
        target => Some(target?),
    };

    let options = ReadOptions { secrets: Secrets::Whole, own_namespaces: &[], progress: &|_| {} };
    let copy = copy::read(&client, &options).await.context("cannot read the old cluster")?;
    check_version(&copy.version)?;
    check_complete(&copy, &flags.skip_unreadable)?;
    let plan = plan::plan(&copy)?;
    print_plan(&copy, &plan, flags.dry_run);

    match target {
        Some(target) if !flags.dry_run => {
            target.write(&plan)?;
            println!("\nWrote {}. The old cluster is unchanged.", escape(&flags.data_dir.to_string_lossy()));
            println!("Stop it and its pods before you start Skiff: both use the same volumes.");
        }
        _ => println!("\nThis was a dry run; nothing was written."),
    }
    if !plan.flags.is_empty() {
        println!("The first server needs: {}", escape(&plan.flags.join(" ")));
    }
    Ok(())
}

/// A newer Kubernetes has fields that would be dropped.
fn check_version(version: &str) -> Result<()> {
    let minor = |version: &str| version.split('.').nth(1).and_then(|minor| minor.parse::<u32>().ok());
    ensure!(
        minor(version) <= minor(api_machinery::VERSION),
        "the old cluster runs Kubernetes {version}, which is newer than Skiff's {}; nothing was written",
        api_machinery::VERSION
    );
    Ok(())
}

fn check_complete(copy: &ClusterCopy, skipped: &[String]) -> Result<()> {
    for resource in
        skipped.iter().filter(|resource| !copy.unread.iter().any(|unread| unread.resource == **resource))
    {
        tracing::warn!("--skip-unreadable: {resource:?} is not among the resources that cannot be read");
    }

    let missing = copy.unread.iter().filter(|unread| !skipped.contains(&unread.resource));
    let missing =
        Vec::from_iter(missing.map(|unread| format!("{}: {}", unread.resource, escape(&unread.reason))));
    if !missing.is_empty() {
        bail!(
            "cannot read {} of the old cluster's resources; nothing was written. Use an administrator's kubeconfig, or name \
             those that you can do without in --skip-unreadable\n{}",
            missing.len(),
            missing[..missing.len().min(MAX_ERRORS)].join("\n")
        );
    }
    Ok(())
}

fn print_plan(copy: &ClusterCopy, plan: &Plan, names_objects: bool) {
    println!("Left out, besides Events:");
    for (reason, names) in &plan.left_out {
        println!("  {reason} ({})", names.len());
        if names_objects {
            names.iter().for_each(|name| println!("    {}", escape(name)));
        }
    }
    for unread in &copy.unread {
        println!("  {}: {}", escape(&unread.resource), escape(&unread.reason));
    }

    println!("\nKept, of Kubernetes {}:", escape(&copy.version));
    for (kind, count) in &plan.counts {
        println!("{count:>7} {}", escape(kind));
    }

    println!("\nNotes:");
    println!("  The cluster has a new CA, so users need new kubeconfigs.");
    println!("  Every volume gets the reclaim policy Retain.");
    for note in &plan.notes {
        println!("  {}", escape(note));
    }
}
