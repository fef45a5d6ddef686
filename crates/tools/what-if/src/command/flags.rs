//! The flags of `skiff what-if`.

use std::path::PathBuf;
use std::time::Duration;

use api_client::session::KubeconfigFlags;
use api_machinery::duration::parse_setting;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use crate::finding::Choice;
use crate::gitops::Deployer;
use crate::prepare::AddedNodes;

/// Flags of `skiff what-if`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_args = |flag| flag.global(true),
    after_help = "Exits with 0 if the change completes without harm, 1 if not, and 2 if it cannot tell."
)]
pub struct WhatIfFlags {
    #[command(subcommand)]
    pub(super) change: ChangeFlags,
    /// First add nodes with the capacity, labels and taints of another
    #[arg(long, value_name = "like=NODE[,count=N]")]
    pub(super) add_node: Vec<AddedNodes>,
    /// Assume that these admission webhooks or webhook configurations also admit requests unlike today's; * for all
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(super) trust_webhook: Vec<String>,
    /// Do not count these effects as harm, since the owner has chosen them
    #[arg(long, value_enum, value_name = "EFFECTS", value_delimiter = ',')]
    pub(super) accept: Vec<Choice>,
    /// Use this file of `skiff snapshot save` instead of a running cluster
    #[arg(long, value_name = "FILE", conflicts_with_all = ["kubeconfig", "context"])]
    pub(super) snapshot: Option<PathBuf>,
    /// File with the passphrase of an encrypted snapshot
    #[arg(long, value_name = "FILE", requires = "snapshot")]
    pub(super) etcd_snapshot_passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) kubeconfig: KubeconfigFlags,
    /// Namespace of the objects; defaults to that of the kubeconfig's context
    #[arg(long, short = 'n')]
    pub(super) namespace: Option<String>,
    /// Try a change that moves pods this often, with other ties and timing; by default 2 to 16 times, by the cluster's size
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub(super) trials: Option<u16>,
    /// Give up on the copy, or on one forecast, after this long
    #[arg(long, default_value = "10m", value_parser = parse_setting)]
    pub(super) timeout: Duration,
    /// Output format
    #[arg(long, short = 'o', value_enum, default_value_t)]
    pub(super) output: Output,
}

#[derive(Clone, Debug, Subcommand)]
pub(super) enum ChangeFlags {
    /// Drain nodes, one after another
    Drain(NodeFlags),
    /// Lose nodes at once and for good, as in a power cut
    Lose {
        #[command(flatten)]
        nodes: NodeFlags,
        /// Lose each node or zone by itself, to find every single point of failure
        #[arg(long, value_enum)]
        each: Option<Unit>,
    },
    /// Replace nodes in turn with new ones like them, as the upgrade of a node pool does
    UpgradeNodes {
        #[command(flatten)]
        nodes: NodeFlags,
        /// Add so many nodes before draining as many; with 0, each node is deleted before its replacement joins
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(0..=1000))]
        surge: u16,
    },
    /// Apply manifests; the output of `helm template` is installed or upgraded as Helm would
    #[command(group(ArgGroup::new("input").args(["filename", "kustomize"]).required(true)))]
    Apply {
        #[command(flatten)]
        files: FileFlags,
        /// Name of the Helm release; by default the one that has the objects today
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        release: Option<String>,
        /// Only apply the objects, as kubectl does, even if they are meant for Helm, Argo CD or Flux
        #[arg(long, conflicts_with = "release")]
        plain: bool,
        /// Manifests or a kustomization of the commit that is deployed; what the new ones lack is pruned
        #[arg(long, value_name = "PATH", conflicts_with_all = ["release", "plain"])]
        from: Vec<PathBuf>,
        /// Apply the manifests as this program does; by default the one whose annotations they have
        #[arg(long, value_enum, conflicts_with_all = ["release", "plain"])]
        deployer: Option<Deployer>,
        /// Overwrite the fields of other managers in a Helm release, as Helm 4 does with this flag
        #[arg(long, conflicts_with_all = ["plain", "from", "deployer"])]
        force_conflicts: bool,
        /// Ask the registries, with your own credentials, whether they have the new images for the nodes' platforms
        #[arg(long)]
        check_images: bool,
    },
    /// Delete objects with their dependents
    #[command(group(ArgGroup::new("input").args(["words", "filename", "kustomize"]).required(true)))]
    Delete {
        /// Objects as KIND/NAME, or a kind followed by names
        #[arg(value_name = "KIND/NAME", conflicts_with_all = ["recursive", "ignore_not_found"])]
        words: Vec<String>,
        #[command(flatten)]
        files: FileFlags,
        /// Skip the objects of the manifests that do not exist
        #[arg(long)]
        ignore_not_found: bool,
    },
    /// Set the replicas of workloads
    Scale {
        /// Objects as KIND/NAME, or a kind followed by names
        #[arg(value_name = "KIND/NAME", required = true)]
        words: Vec<String>,
        /// The new number of replicas
        #[arg(long)]
        replicas: u32,
    },
}

#[derive(Args, Clone, Debug)]
pub(super) struct NodeFlags {
    /// Names of nodes
    #[arg(value_name = "NODE")]
    pub names: Vec<String>,
    /// Select the nodes by their labels, such as topology.kubernetes.io/zone=a
    #[arg(long, short = 'l', conflicts_with = "names")]
    pub selector: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub(super) struct FileFlags {
    /// YAML or JSON file, a directory of them, or - for standard input
    #[arg(long, short = 'f', value_name = "FILE")]
    pub filename: Vec<PathBuf>,
    /// Read the subdirectories of --filename too
    #[arg(long, short = 'R', conflicts_with = "kustomize")]
    pub recursive: bool,
    /// Directory with a kustomization, which kubectl renders
    #[arg(long, short = 'k', value_name = "DIR")]
    pub kustomize: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Unit {
    /// Each node
    Node,
    /// The nodes of each value of topology.kubernetes.io/zone
    Zone,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Output {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON object
    Json,
    /// Markdown, for a comment on a pull request
    Markdown,
}
