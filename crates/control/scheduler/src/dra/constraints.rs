//! The `matchAttribute` and `distinctAttribute` constraints. A scalar attribute counts as a list of one value.

use k8s_openapi::api::resource::v1::{DeviceAttribute, DeviceConstraint};
use pod_rules::resource_claims::covers_request;

use super::pools::PublishedDevice;

/// One value of an attribute. Values of different types are never equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Scalar {
    Bool(bool),
    Int(i64),
    String(String),
    Version(String),
}

/// The device's values for a constraint, none if it lacks the attribute. `None` if the constraint does not cover the request.
pub(super) fn values(
    constraint: &DeviceConstraint,
    request: &str,
    device: &PublishedDevice,
) -> Option<Vec<Scalar>> {
    let names = constraint.requests.as_deref().unwrap_or_default();
    if !names.is_empty() && !names.iter().any(|name| covers_request(name, request)) {
        return None;
    }

    let name = constraint.match_attribute.as_ref().or(constraint.distinct_attribute.as_ref())?;
    Some(attribute(device, name).map(scalars).unwrap_or_default())
}

/// Looks up a fully qualified name. A device may omit the domain of its own driver.
fn attribute<'a>(device: &'a PublishedDevice, name: &str) -> Option<&'a DeviceAttribute> {
    let attributes = device.device().attributes.as_ref()?;
    if let Some(attribute) = attributes.get(name) {
        return Some(attribute);
    }

    let (domain, unqualified) = name.split_once('/')?;
    if domain == device.slice().driver { attributes.get(unqualified) } else { None }
}

fn scalars(attribute: &DeviceAttribute) -> Vec<Scalar> {
    let DeviceAttribute { bool, bools, int, ints, string, strings, version, versions } = attribute.clone();
    let bools = bool.into_iter().chain(bools.unwrap_or_default()).map(Scalar::Bool);
    let ints = int.into_iter().chain(ints.unwrap_or_default()).map(Scalar::Int);
    let strings = string.into_iter().chain(strings.unwrap_or_default()).map(Scalar::String);
    let versions = version.into_iter().chain(versions.unwrap_or_default()).map(Scalar::Version);
    bools.chain(ints).chain(strings).chain(versions).collect()
}

/// Whether a device with the values `new` can join the devices that were chosen before.
pub(super) fn admits<'a>(
    constraint: &DeviceConstraint,
    new: &[Scalar],
    chosen: &(impl Iterator<Item = &'a [Scalar]> + Clone),
) -> bool {
    if constraint.match_attribute.is_some() {
        new.iter().any(|value| chosen.clone().all(|other| other.contains(value)))
    } else {
        !new.is_empty() && !new.iter().any(|value| chosen.clone().any(|other| other.contains(value)))
    }
}
