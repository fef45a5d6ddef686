//! Narrows a port's ready backends by their EndpointSlice hints, which implement `trafficDistribution` and topology aware routing.

use std::collections::BTreeSet;

use k8s_openapi::api::discovery::v1::Endpoint;

use super::{Backend, Node};

/// The backends that are hinted for this node and for its zone.
#[derive(Default)]
pub(super) struct HintedBackends {
    node: HintLevel,
    zone: HintLevel,
}

#[derive(Default)]
struct HintLevel {
    matching: BTreeSet<Backend>,
    /// A ready endpoint has no hint at this level, so following the others' hints would starve it.
    incomplete: bool,
}

impl HintLevel {
    fn add<'a>(&mut self, backend: Backend, hints: impl Iterator<Item = &'a String>, own: Option<&String>) {
        let mut hints = hints.peekable();
        self.incomplete |= hints.peek().is_none();
        if hints.any(|hint| Some(hint) == own) {
            self.matching.insert(backend);
        }
    }
}

impl HintedBackends {
    /// Records a ready endpoint.
    pub fn add(&mut self, backend: Backend, endpoint: &Endpoint, node: &Node) {
        let nodes = endpoint.hints.iter().flat_map(|hints| hints.for_nodes.iter().flatten());
        self.node.add(backend, nodes.map(|hint| &hint.name), Some(&node.name));
        let zones = endpoint.hints.iter().flat_map(|hints| hints.for_zones.iter().flatten());
        self.zone.add(backend, zones.map(|hint| &hint.name), node.zone.as_ref());
    }

    /// The backends of the closest usable level, or `None` if hints do not apply. Compare upstream's `topologyModeFromHints`.
    pub fn preferred(self) -> Option<Vec<Backend>> {
        let usable = |level: &HintLevel| !level.incomplete && !level.matching.is_empty();
        [self.node, self.zone].into_iter().find(usable).map(|level| level.matching.into_iter().collect())
    }
}
