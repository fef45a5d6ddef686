//! The cgroups that have series: the root, the QoS classes, pods, their sandboxes and their containers.

use std::collections::BTreeMap;
use std::io;

use host::cgroup::{Details, Hierarchy, Io, Usage};
use host::network::LinkStats;
use jiff::Timestamp;
use managed_runtime::archive::PAUSE_IMAGE;

use super::processes::OpenFiles;
use crate::node::stats::summary::is_virtual_interface;
use crate::node::stats::{PodSample, Sample};
use crate::rules::podspec::PodCgroupNames;

const ROOT: &str = "/";

/// A cgroup's labels and statistics. What is unknown has no series.
#[derive(Default)]
pub(super) struct Cgroup<'a> {
    /// The cgroup's path.
    pub id: String,
    namespace: &'a str,
    pod: &'a str,
    container: &'a str,
    /// The runtime's ID of a container or sandbox.
    name: &'a str,
    image: &'a str,
    pub started: Option<Timestamp>,
    pub usage: Option<Usage>,
    pub details: Option<Details>,
    pub open_files: Option<OpenFiles>,
    /// By device number.
    pub block_io: BTreeMap<String, Io>,
    pub network: Vec<&'a LinkStats>,
}

impl Cgroup<'_> {
    pub fn root() -> Self {
        Self { id: ROOT.to_owned(), ..Self::default() }
    }

    pub fn is_root(&self) -> bool {
        self.id == ROOT
    }

    /// The labels of a series, sorted by name as upstream's are.
    pub fn labels<'a>(&'a self, further: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
        let mut labels = vec![
            ("container", self.container),
            ("id", self.id.as_str()),
            ("image", self.image),
            ("name", self.name),
            ("namespace", self.namespace),
            ("pod", self.pod),
        ];
        for label in further {
            labels.insert(labels.partition_point(|other| other < label), *label);
        }
        labels
    }

    /// Reads what the sample did not have. A sandbox without a process may have no cgroup.
    pub fn read(&mut self, hierarchy: &Hierarchy) -> io::Result<()> {
        if self.usage.is_none() {
            self.usage = hierarchy.usage(&self.id)?;
        }
        self.block_io = hierarchy.io_by_device(&self.id)?;
        self.details = hierarchy.details(&self.id)?;
        if let Some(details) = &self.details {
            self.open_files = Some(OpenFiles::count(&details.pids)?);
        }
        Ok(())
    }
}

pub(super) fn list<'a>(names: &PodCgroupNames, sample: &'a Sample) -> Vec<Cgroup<'a>> {
    let started = Some(sample.began);
    let mut cgroups = vec![Cgroup {
        started,
        usage: Some(machine_usage(sample)),
        network: node_links(sample),
        ..Cgroup::root()
    }];
    for id in [names.kubepods(), names.burstable(), names.best_effort()] {
        cgroups.push(Cgroup { id, started, ..Cgroup::default() });
    }

    for pod in &sample.pods {
        cgroups.push(Cgroup { id: pod.group.clone(), usage: Some(pod.usage), ..in_pod(pod) });

        // A pod's traffic belongs to its sandbox, and dashboards select it with image!="". CRI does not name that image.
        let network = if pod.is_host_network {
            node_links(sample)
        } else {
            pod.network.iter().filter(|link| link.link != "lo").collect()
        };
        let id = names.container(&pod.group, &pod.sandbox_id);
        cgroups.push(Cgroup { id, name: &pod.sandbox_id, image: PAUSE_IMAGE, network, ..in_pod(pod) });

        for container in &pod.containers {
            cgroups.push(Cgroup {
                id: container.group.clone(),
                container: &container.name,
                name: &container.id,
                image: &container.image,
                started: container.started,
                usage: Some(container.usage),
                ..in_pod(pod)
            });
        }
    }
    cgroups
}

fn in_pod(pod: &PodSample) -> Cgroup<'_> {
    Cgroup { namespace: &pod.namespace, pod: &pod.name, started: pod.started, ..Cgroup::default() }
}

/// The root of cgroup v2 reports no memory usage.
fn machine_usage(sample: &Sample) -> Usage {
    let mut usage = sample.machine;
    usage.memory.usage = sample.memory.total.saturating_sub(sample.memory.free);
    usage.memory.inactive_file = sample.memory.inactive_file;
    usage.memory.anonymous = sample.memory.anonymous;
    usage.memory.limit = Some(sample.memory.total);
    usage
}

fn node_links(sample: &Sample) -> Vec<&LinkStats> {
    sample.network.iter().filter(|link| !is_virtual_interface(&link.link)).collect()
}
