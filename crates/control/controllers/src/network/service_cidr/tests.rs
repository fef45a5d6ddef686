//! Tests of which ServiceCIDRs may be finalized.

use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use serde_json::json;

use super::plan::{self, READY, TERMINATING};

/// `NAME RANGE[,RANGE] [deleted]`
fn range(text: &str) -> Arc<ServiceCIDR> {
    let mut words = text.split(' ');
    let name = words.next().expect("a name");
    let ranges = words.next().expect("ranges");
    let deleted = words.next().map(|_| "2026-01-01T00:00:00Z");
    let object = json!({
        "metadata": {"name": name, "deletionTimestamp": deleted},
        "spec": {"cidrs": ranges.split(',').collect::<Vec<_>>()},
    });
    Arc::new(serde_json::from_value(object).expect("a ServiceCIDR"))
}

#[test]
fn a_range_is_needed_for_addresses_that_are_in_no_other() {
    let table: [(&[&str], &[&str], bool); 13] = [
        (&["a 10.0.0.0/24"], &[], false),
        (&["a 10.0.0.0/24"], &["10.0.0.7"], true),
        (&["a 10.0.0.0/24"], &["10.0.1.7", "fd00::7"], false),
        (&["a 10.0.0.0/24", "b 10.0.0.0/16"], &["10.0.0.7"], false),
        (&["a 10.0.0.0/24", "b 10.0.0.0/24"], &["10.0.0.7"], false),
        (&["a 10.0.0.0/24", "b 10.0.0.0/24 deleted"], &["10.0.0.7"], true),
        // A part of it is in another, and so is one address but not the other.
        (&["a 10.0.0.0/24", "b 10.0.0.0/28"], &["10.0.0.7"], false),
        (&["a 10.0.0.0/24", "b 10.0.0.0/28"], &["10.0.0.7", "10.0.0.17"], true),
        (&["a 10.0.0.0/24,fd00::/112", "b 10.0.0.0/16"], &["10.0.0.7", "fd00::7"], true),
        // A range does not have its network and broadcast addresses.
        (&["a 10.0.0.0/24"], &["10.0.0.0", "10.0.0.255"], false),
        (&["a 10.0.0.0/24", "b 10.0.0.0/28"], &["10.0.0.15"], true),
        (&["a 10.0.0.0/24", "b 10.0.0.16/28"], &["10.0.0.16"], true),
        (&["a fd00::/112"], &["fd00::ffff"], true),
    ];
    for (ranges, addresses, needed) in table {
        let all: Vec<_> = ranges.iter().map(|text| range(text)).collect();
        let taken: Vec<IpAddr> =
            addresses.iter().map(|address| address.parse().expect("an address")).collect();
        assert_eq!(plan::is_needed(&all[0], &all, &taken), needed, "{ranges:?} {addresses:?}");
    }
}

#[test]
fn addresses_that_users_keep_hold_no_range() {
    let address = |manager: &str| {
        let labels = json!({"ipaddress.kubernetes.io/managed-by": manager});
        let metadata = json!({"name": "10.0.0.7", "labels": labels});
        plan::address(&serde_json::from_value(metadata).expect("metadata"))
    };
    assert_eq!(address("ipallocator.k8s.io"), "10.0.0.7".parse().ok());
    assert_eq!(address("example.com"), None);
}

#[test]
fn a_condition_is_written_only_when_it_changes() {
    let now: Timestamp = "2026-01-01T00:00:00Z".parse().expect("a time");
    let later: Timestamp = "2026-01-01T01:00:00Z".parse().expect("a time");
    let mut object = (*range("a 10.0.0.0/24")).clone();
    for (state, at) in [(READY, now), (TERMINATING, later)] {
        object.status = Some(plan::status(&object, state, at).expect("it is new"));
        let conditions =
            object.status.as_ref().and_then(|status| status.conditions.clone()).expect("conditions");
        assert_eq!(conditions.len(), 1);
        assert_eq!((conditions[0].status.as_str(), conditions[0].last_transition_time.0), (state.status, at));
        assert_eq!(plan::status(&object, state, later), None);
    }
}
