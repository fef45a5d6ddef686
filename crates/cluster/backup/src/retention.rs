//! Removes old snapshots from the directory and the bucket. Only those with this cluster's ID count, and only those are removed:
//! a server that was set up again under its old name must leave the lost cluster's snapshots alone, and k3s uses the same names.

use anyhow::{Context as _, Result, ensure};

use crate::archive::Header;
use crate::directory::{self, Series};
use crate::s3::Bucket;
use crate::save::{Installation, SavedSnapshot};

/// What the retention has done with a snapshot, at this location.
pub(crate) enum Pruned {
    Removed(String),
    /// It has another cluster's ID, or none.
    Spared(String),
}

/// The snapshots of one name and node, in one place.
struct Candidates<'a> {
    names: Vec<String>,
    /// `None` if the file is no snapshot of Skiff's, or cannot be read.
    read_header: &'a dyn Fn(&str) -> Result<Option<Header>>,
    location: &'a dyn Fn(&str) -> String,
}

impl Installation {
    /// Uploads a snapshot and removes the old ones of its name. A failed upload removes nothing from S3.
    pub(crate) fn upload_and_prune(&self, name: &str, saved: &SavedSnapshot) -> Result<()> {
        let mut report = |pruned| match pruned {
            Pruned::Removed(location) => tracing::info!(location, "removed an old snapshot"),
            Pruned::Spared(location) => {
                tracing::debug!(location, "kept a snapshot that is not this cluster's")
            }
        };

        self.prune_directory(name, &saved.name, &mut report)?;
        if let Some(location) = self.upload(saved)? {
            tracing::info!(location, "uploaded a snapshot");
        }
        self.prune_bucket(name, &saved.name, &mut report)
    }

    /// The own snapshots beyond the retention.
    fn find_expired(
        &self,
        series: &Series,
        mut candidates: Candidates<'_>,
        retention: usize,
        latest: &str,
        report: &mut dyn FnMut(Pruned),
    ) -> Result<Vec<String>> {
        candidates.names.retain(|name| series.time(name).is_some());
        if retention == 0 || candidates.names.len() <= retention {
            return Ok(Vec::new());
        }

        let cluster = self.cluster_id();
        let mut own = Vec::new();
        for name in candidates.names {
            let header = (candidates.read_header)(&name)?;
            let location = (candidates.location)(&name);
            ensure!(
                header.is_some() || name != latest,
                "cannot read {location} back, so old snapshots are not removed; in S3 that needs s3:GetObject"
            );

            if cluster.is_some() && header.is_some_and(|header| header.cluster == cluster) {
                own.push(name);
            } else {
                report(Pruned::Spared(location));
            }
        }
        Ok(series.expired(own, retention, latest))
    }

    /// Applies the retention to this node's files of a name. `latest` is kept.
    pub(crate) fn prune_directory(
        &self,
        name: &str,
        latest: &str,
        report: &mut dyn FnMut(Pruned),
    ) -> Result<()> {
        let directory = self.directory();
        let candidates = Candidates {
            names: directory::list(&directory)?,
            read_header: &|name| Ok(directory::read_header(&directory.join(name))),
            location: &|name| directory.join(name).display().to_string(),
        };

        let retention = self.storage.etcd_snapshot_retention;
        for name in
            self.find_expired(&Series::new(name, &self.node), candidates, retention, latest, report)?
        {
            let path = directory.join(name);
            offload::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
            report(Pruned::Removed(path.display().to_string()));
        }
        Ok(())
    }

    /// Like [`Self::prune_directory`], for the objects in S3.
    pub(crate) fn prune_bucket(
        &self,
        name: &str,
        latest: &str,
        report: &mut dyn FnMut(Pruned),
    ) -> Result<()> {
        let Some(bucket) = Bucket::new(&self.storage.s3)? else { return Ok(()) };
        let objects = bucket.list()?.into_iter().filter(|object| object.size > 0);
        let candidates = Candidates {
            names: objects.map(|object| object.name).collect(),
            read_header: &|name| bucket.read_header(name),
            location: &|name| bucket.location(name),
        };

        let retention = self.storage.s3.etcd_s3_retention.unwrap_or(self.storage.etcd_snapshot_retention);
        for name in
            self.find_expired(&Series::new(name, &self.node), candidates, retention, latest, report)?
        {
            bucket.delete(&name)?;
            report(Pruned::Removed(bucket.location(&name)));
        }
        Ok(())
    }
}
