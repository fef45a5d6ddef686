//! The ImageLocality plugin. An image's score grows with its size and with the share of nodes that have it; otherwise
//! all pods would go to the node that pulled it first.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::image_name::with_tag;
use k8s_openapi::api::core::v1::{ContainerImage, Node};
use pod_rules::partial::PartialPod;

/// Sums below this many bytes score zero.
const MIN_BYTES: i64 = 23 << 20;
/// Sums above this many bytes per container get the full score.
const MAX_BYTES_PER_CONTAINER: i64 = 1000 << 20;

#[derive(Debug, Default)]
struct Image {
    /// In bytes.
    size: i64,
    slots: BTreeSet<usize>,
}

impl Image {
    /// The size, scaled by the share of the `nodes` that have the image (upstream's `scaledImageScore`).
    fn scaled_size(&self, nodes: i64) -> i64 {
        let nodes_with_image = i64::try_from(self.slots.len()).unwrap_or(i64::MAX);
        self.size.saturating_mul(nodes_with_image) / nodes
    }
}

/// The images of all nodes by their names.
#[derive(Debug, Default)]
pub struct Images(BTreeMap<String, Image>);

/// The images of a pod's containers.
pub fn of(pod: &PartialPod) -> Vec<String> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    containers.filter_map(|container| Some(with_tag(container.image.as_deref()?))).collect()
}

fn node_images(node: Option<&Node>) -> &[ContainerImage] {
    node.and_then(|node| node.status.as_ref()?.images.as_deref()).unwrap_or_default()
}

impl Images {
    /// Adds, updates or removes a node.
    pub fn update_node(&mut self, slot: usize, before: Option<&Node>, after: Option<&Node>) {
        let before = node_images(before);
        let after = node_images(after);
        if before == after {
            return;
        }

        for name in before.iter().flat_map(|image| image.names.iter().flatten()) {
            if let Some(image) = self.0.get_mut(name) {
                image.slots.remove(&slot);
                if image.slots.is_empty() {
                    self.0.remove(name);
                }
            }
        }

        for image in after {
            for name in image.names.iter().flatten() {
                let known = self.0.entry(name.clone()).or_default();
                known.size = image.size_bytes.unwrap_or(0);
                known.slots.insert(slot);
            }
        }
    }

    /// The score (0 to 100) of each slot for these images, in a cluster of `nodes` nodes; `None` if it makes no
    /// difference.
    pub fn scores(&self, images: &[String], slots: &[usize], nodes: usize) -> Option<Vec<i64>> {
        let known: Vec<&Image> = images.iter().filter_map(|name| self.0.get(name)).collect();
        if known.iter().all(|image| image.slots.len() == nodes) {
            return None;
        }

        let nodes = i64::try_from(nodes.max(1)).unwrap_or(i64::MAX);
        let max_bytes = MAX_BYTES_PER_CONTAINER * i64::try_from(images.len()).unwrap_or(1);
        let mut scores = Vec::with_capacity(slots.len());
        for slot in slots {
            let present = known.iter().filter(|image| image.slots.contains(slot));
            let bytes = present.map(|image| image.scaled_size(nodes)).fold(0, i64::saturating_add);
            scores.push(100 * (bytes.clamp(MIN_BYTES, max_bytes) - MIN_BYTES) / (max_bytes - MIN_BYTES));
        }
        Some(scores)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_that_a_node_reports_cannot_overflow() {
        let image = Image { size: i64::MAX, slots: BTreeSet::from([0]) };
        let images = Images(BTreeMap::from([("big:1".to_owned(), image)]));
        assert_eq!(images.scores(&["big:1"; 3].map(str::to_owned), &[0, 1], 2), Some(vec![100, 0]));
    }
}
