//! What a responder should serve, and the changes that bring it there. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::{Deserialize, Serialize};

use crate::zone::NodeAddresses;
use crate::zone_objects::{ZoneObjects, reduce_service, reduce_slice};

/// The data of each ConfigMap with DNS settings, by its name.
pub(crate) type Settings = BTreeMap<String, BTreeMap<String, String>>;

/// A part that is `None` is not known yet, and the responder keeps what it has.
#[derive(Clone, Default)]
pub(crate) struct Desired {
    pub objects: Option<Arc<ZoneObjects>>,
    /// The objects are from the disk, and so may be older than those of a responder that has any.
    pub are_objects_saved: bool,
    pub settings: Option<Arc<Settings>>,
}

/// The difference between two states. Only processes of one binary exchange it, so it has no format number.
#[derive(Serialize, Deserialize)]
pub(crate) struct Update {
    zone: Option<ZoneUpdate>,
    are_objects_saved: bool,
    settings: Option<Settings>,
}

#[derive(Serialize, Deserialize)]
struct ZoneUpdate {
    services: Vec<Item<Service>>,
    slices: Vec<Item<EndpointSlice>>,
    namespaces: Option<BTreeSet<String>>,
    nodes: NodeAddresses,
}

#[derive(Serialize, Deserialize)]
enum Item<T> {
    /// The object at this index of the previous list.
    Same(usize),
    New(Box<T>),
}

impl Desired {
    pub fn update_since(&self, before: &Desired) -> Update {
        let old = before.objects.clone().unwrap_or_default();
        let changed_objects = self.objects.as_ref().filter(|new| !Arc::ptr_eq(new, &old));
        let zone = changed_objects.map(|new| ZoneUpdate {
            services: to_items(&old.services, &new.services, reduce_service),
            slices: to_items(&old.slices, &new.slices, reduce_slice),
            namespaces: new.namespaces.clone(),
            nodes: new.nodes.clone(),
        });

        let settings =
            if self.settings == before.settings { None } else { self.settings.as_deref().cloned() };
        Update { zone, are_objects_saved: self.are_objects_saved, settings }
    }

    /// `None` if the update is for another state than this one.
    pub fn updated(self, update: Update) -> Option<Desired> {
        let mut objects = self.objects;
        if let Some(ZoneUpdate { services, slices, namespaces, nodes }) = update.zone {
            let old = objects.unwrap_or_default();
            let services = from_items(&old.services, services)?;
            let slices = from_items(&old.slices, slices)?;
            objects = Some(Arc::new(ZoneObjects { services, slices, namespaces, nodes }));
        }

        let settings = update.settings.map(Arc::new).or(self.settings);
        Some(Desired { objects, are_objects_saved: update.are_objects_saved, settings })
    }
}

/// An informer replaces an object that changes, so the same address means the same object.
fn to_items<T>(old: &[Arc<T>], new: &[Arc<T>], reduce: fn(&T) -> T) -> Vec<Item<T>> {
    let old_indexes: HashMap<usize, usize> =
        old.iter().map(|object| Arc::as_ptr(object).addr()).zip(0..).collect();
    let to_item = |object: &Arc<T>| match old_indexes.get(&Arc::as_ptr(object).addr()) {
        Some(index) => Item::Same(*index),
        None => Item::New(Box::new(reduce(object))),
    };
    new.iter().map(to_item).collect()
}

fn from_items<T>(old: &[Arc<T>], items: Vec<Item<T>>) -> Option<Vec<Arc<T>>> {
    let to_object = |item| match item {
        Item::Same(index) => old.get(index).cloned(),
        Item::New(object) => Some(Arc::from(object)),
    };
    items.into_iter().map(to_object).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_objects_are_sent() {
        let [kept, deleted, added] = ["kept", "deleted", "added"].map(|name| {
            let mut service = Service::default();
            service.metadata.name = Some(name.to_owned());
            Arc::new(service)
        });
        let with = |services| Desired {
            objects: Some(Arc::new(ZoneObjects { services, ..ZoneObjects::default() })),
            ..Desired::default()
        };
        let before = with(vec![deleted, kept.clone()]);
        let after = with(vec![kept.clone(), added.clone()]);

        let text = serde_json::to_string(&after.update_since(&before)).unwrap();
        assert!(!text.contains("kept"), "{text}");
        let received = before.updated(serde_json::from_str(&text).unwrap()).unwrap();
        assert_eq!(received.objects.unwrap().services, [kept, added]);
        assert!(Desired::default().updated(serde_json::from_str(&text).unwrap()).is_none());
    }
}
