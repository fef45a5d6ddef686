//! One registry per component, so that components that share a process each serve only their own metrics.

use std::sync::Weak;

use parking_lot::Mutex;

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
/// The scheduler's `/metrics/resources`.
pub static POD_RESOURCES: Registry = Registry::new();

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
        let mut families = self.families.lock();
        let index = families.partition_point(|other| other.name < family.name);
        families.insert(index, family);
    }

    /// Calls a collector at each scrape, until it is dropped.
    pub fn add_collector(&self, collector: Weak<dyn Collector>) {
        let mut collectors = self.collectors.lock();
        collectors.retain(|collector| collector.strong_count() > 0);
        collectors.push(collector);
    }

    /// Removes the series with [`Lifetime::OfResource`](crate::Lifetime) whose group and resource no longer exist.
    pub fn retain_resources(&self, exists: &dyn Fn(&str, &str) -> bool) {
        for family in self.families.lock().iter() {
            family.retain_resources(exists);
        }
    }

    /// The current values, with those of the process. The caller may add further families.
    pub fn page(&self) -> Page {
        let mut page = self.page_without_process();
        process::write(&mut page, "");
        page
    }

    /// The current values, for an endpoint that is scraped in addition to `/metrics`.
    pub fn page_without_process(&self) -> Page {
        let mut page = Page::default();
        let families = self.families.lock().clone();
        for chunk in families.into_iter().flat_map(Family::chunks) {
            page.append(chunk);
        }
        self.collect(&mut page);
        page
    }

    /// Like [`Registry::page`], in chunks that are written as they are read, so that a slow client holds little memory.
    pub fn chunks(&'static self) -> impl Iterator<Item = Page> + Send {
        let families = self.families.lock().clone();
        families.into_iter().flat_map(Family::chunks).chain(std::iter::once_with(move || {
            let mut page = Page::default();
            self.collect(&mut page);
            process::write(&mut page, "");
            page
        }))
    }

    fn collect(&self, page: &mut Page) {
        let collectors = self.collectors.lock().clone();
        for collector in collectors.iter().filter_map(Weak::upgrade) {
            collector.collect(page);
        }
    }
}
