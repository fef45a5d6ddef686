//! One registry per component, so that components that share a process each serve only their own metrics.

use std::sync::{Mutex, MutexGuard, PoisonError, Weak};

use crate::page::Page;
use crate::process;
use crate::series::Family;

/// The metrics of the API server and its store.
pub static API_SERVER: Registry = Registry::new();
/// The metrics of the scheduler.
pub static SCHEDULER: Registry = Registry::new();
/// The metrics of the controller manager.
pub static CONTROLLER_MANAGER: Registry = Registry::new();
/// The metrics of the cloud controller manager.
pub static CLOUD_CONTROLLER_MANAGER: Registry = Registry::new();
/// The metrics of the kubelet.
pub static KUBELET: Registry = Registry::new();
/// The metrics of kube-proxy.
pub static KUBE_PROXY: Registry = Registry::new();

/// A source of values that are read at each scrape.
pub trait Collector: Send + Sync {
    /// Writes complete families. It must not block.
    fn collect(&self, page: &mut Page);
}

/// The metrics at one component's `/metrics`.
#[derive(Default)]
pub struct Registry {
    families: Mutex<Vec<&'static Family>>,
    collectors: Mutex<Vec<Weak<dyn Collector>>>,
}

impl Registry {
    /// An empty registry.
    pub const fn new() -> Self {
        Self { families: Mutex::new(Vec::new()), collectors: Mutex::new(Vec::new()) }
    }

    pub(crate) fn add_family(&self, family: &'static Family) {
        let mut families = lock(&self.families);
        let index = families.partition_point(|other| other.name < family.name);
        families.insert(index, family);
    }

    /// Calls a collector at each scrape, until it is dropped.
    pub fn add_collector(&self, collector: Weak<dyn Collector>) {
        let mut collectors = lock(&self.collectors);
        collectors.retain(|collector| collector.strong_count() > 0);
        collectors.push(collector);
    }

    /// The current values, with those of the process. The caller may add further families.
    pub fn page(&self) -> Page {
        let mut page = Page::default();
        let families = lock(&self.families).clone();
        families.iter().for_each(|family| family.write(&mut page));
        let collectors = lock(&self.collectors).clone();
        collectors.iter().filter_map(Weak::upgrade).for_each(|collector| collector.collect(&mut page));
        process::write(&mut page);
        page
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
