//! `/metrics/cadvisor`, with the series and labels of upstream's kubelet on containerd.
//!
//! `cgroups` reads what a sample lacks, and the other modules each write some families.

mod cgroups;
mod disks;
mod machine;
mod network;
mod processes;
mod resources;

use std::io;

use host::cgroup::Hierarchy;

use super::Sample;
use crate::rules::podspec::PodCgroupNames;
use crate::shared::metrics::{Kind, Page};

/// Reads the kernel's counters for the pods of a sample. Blocks.
pub(super) fn page(hierarchy: &Hierarchy, names: &PodCgroupNames, sample: &Sample) -> io::Result<String> {
    let mut cgroups = cgroups::list(names, sample);
    let mut has_failed = false;
    for cgroup in &mut cgroups {
        if let Err(error) = cgroup.read(hierarchy) {
            tracing::warn!(%error, cgroup = cgroup.id, "failed to read the statistics of a cgroup");
            has_failed = true;
        }
    }

    let mut page = Page::default();
    resources::write(&mut page, &cgroups, sample.at);
    network::write(&mut page, &cgroups, sample.at);
    disks::write(&mut page, &cgroups, sample.at);
    let help = "1 if the statistics of a cgroup could not be read.";
    page.family("container_scrape_error", Kind::Gauge, help).add(&[], f64::from(has_failed), None);
    machine::write(&mut page, sample)?;
    Ok(page.text())
}

/// Starts a family, whose type follows from its name.
fn start_family(page: &mut Page, name: &'static str, help: &str) {
    let kind = match name {
        "container_fs_inodes_total" => Kind::Gauge,
        "container_memory_failcnt" => Kind::Counter,
        _ if name.ends_with("_total") => Kind::Counter,
        _ => Kind::Gauge,
    };
    page.family(name, kind, help);
}
