//! The flags of `skiff what-if`.

use std::path::PathBuf;
use std::time::Duration;

use api_machinery::duration::parse_setting;
use clap::{Args, Subcommand, ValueEnum};
use why::KubeconfigFlags;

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
    /// Assume that these admission webhooks or webhook configurations admit requests unchanged; * for all
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(super) trust_webhook: Vec<String>,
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
    /// Apply manifests, such as the output of `helm template`
    Apply {
        /// YAML or JSON file, a directory of them, or - for standard input
        #[arg(long, short = 'f', value_name = "FILE", required = true)]
        filename: Vec<PathBuf>,
    },
    /// Delete objects with their dependents
    Delete(ObjectFlags),
    /// Set the replicas of workloads
    Scale {
        #[command(flatten)]
        objects: ObjectFlags,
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
pub(super) struct ObjectFlags {
    /// Objects as KIND/NAME, or a kind followed by names
    #[arg(value_name = "KIND/NAME", required = true)]
    pub words: Vec<String>,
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
}
