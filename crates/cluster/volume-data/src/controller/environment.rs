//! What all jobs share.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use api_client::events::Recorder;
use api_client::informer::Informer;
use api_client::{Context, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use offload::Mutex;
use pod_rules::local_path::NODE;
use pod_rules::node_status::is_ready;
use pod_rules::volume_record::Record;
use pod_rules::volumes::annotation;

use super::cluster_snapshots::ClusterSnapshots;
use super::destinations::Destinations;
use super::plan::View;
use super::{BackupSettings, Config};
use crate::repository::Repositories;

const NO_REPOSITORY: &str = "volumes have no backups until the servers have --volume-backup-repository";

pub struct Environment {
    pub context: Context,
    pub config: Config,
    /// `None` without a repository.
    pub repositories: Option<Arc<Repositories>>,
    /// `None` without a repository, or without a passphrase.
    pub cluster_snapshots: Option<ClusterSnapshots>,
    pub volumes: Informer<PersistentVolume>,
    pub nodes: Informer<Node>,
    pub events: Recorder,
    /// By PVC and ID.
    pub outdated_requests: Mutex<Vec<(ObjectKey, String)>>,
    /// The PVs whose backups this process has yet to list.
    pub unlisted: Mutex<BTreeSet<String>>,
    /// When the repository last refused a write.
    pub repository_full: Mutex<Option<Timestamp>>,
    pub destinations: Destinations,
}

impl Environment {
    pub fn node(&self, name: &str) -> Option<Arc<Node>> {
        self.nodes.get(&ObjectKey::new("", name))
    }

    pub fn is_node_ready(&self, name: &str) -> bool {
        self.node(name).is_some_and(|node| is_ready(&node))
    }

    pub fn ready_node(&self, name: &str) -> Result<Arc<Node>> {
        match self.node(name) {
            Some(node) if is_ready(&node) => Ok(node),
            Some(_) => bail!("node {name} is not ready"),
            None => bail!("node {name} does not exist"),
        }
    }

    pub fn backup_settings(&self) -> Result<&BackupSettings> {
        self.config.backups.as_ref().context(NO_REPOSITORY)
    }

    pub fn repositories(&self) -> Result<&Repositories> {
        self.repositories.as_deref().context(NO_REPOSITORY)
    }

    pub fn view<'a>(
        &'a self,
        volume: &'a PersistentVolume,
        record: &'a Record,
        claim: Option<&'a PersistentVolumeClaim>,
    ) -> View<'a> {
        let names = record.nodes().chain(annotation(&volume.metadata, NODE));
        let settings = self.config.backups.as_ref();
        let is_listed = !self.unlisted.lock().contains(volume.metadata.name.as_deref().unwrap_or_default());
        let repository_full = *self.repository_full.lock();
        View {
            volume,
            record,
            claim,
            nodes: names.filter_map(|name| self.node(name)).collect(),
            schedule: settings.map(|settings| &settings.schedule),
            check_schedule: settings.map(|settings| &settings.check_schedule),
            is_listed,
            repository_full,
            now: self.context.clock.now(),
        }
    }
}
