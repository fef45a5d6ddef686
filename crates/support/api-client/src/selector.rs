//! Builds field selectors from values, so that a comma or an equals sign in a name cannot add a term.

pub use api_machinery::selector::FieldSelector;
use api_machinery::selector::FieldTerm;
use kube::api::{ListParams, WatchParams};

/// Selects the objects with this name.
pub fn named(name: &str) -> FieldSelector {
    equal("metadata.name", name)
}

/// Selects the pods, or other objects, of a node.
pub fn on_node(node: &str) -> FieldSelector {
    equal("spec.nodeName", node)
}

/// Selects the objects whose field has this value.
pub fn equal(field: &str, value: &str) -> FieldSelector {
    FieldSelector::exactly(field, value)
}

/// Selects the objects whose field has another value.
pub fn not_equal(field: &str, value: &str) -> FieldSelector {
    FieldSelector::from_iter([FieldTerm { field: field.to_owned(), negated: true, value: value.to_owned() }])
}

/// Selects what each of the selectors selects.
pub fn all_of(selectors: &[FieldSelector]) -> FieldSelector {
    selectors.iter().flat_map(FieldSelector::terms).cloned().collect()
}

/// The parameters of a list of the selected objects.
pub fn list_params(fields: &FieldSelector) -> ListParams {
    ListParams { field_selector: Some(fields.to_string()), ..ListParams::default() }
}

/// The parameters of a watch of the selected objects.
pub fn watch_params(fields: &FieldSelector) -> WatchParams {
    WatchParams { field_selector: Some(fields.to_string()), ..WatchParams::default() }
}
