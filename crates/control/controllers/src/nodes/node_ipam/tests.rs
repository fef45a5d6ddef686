//! Tests of the pod CIDR allocator.

use api_machinery::range::{Range, check_no_overlap};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use super::plan::{Allocations, Decision, MaskSizes, RangesError};

fn range(text: &str) -> Range {
    text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn node(ranges: &[&str]) -> Node {
    let first = ranges.first();
    serde_json::from_value(json!({"spec": {"podCIDR": first, "podCIDRs": ranges}})).expect("a node")
}

fn pool(cluster: &[&str]) -> Allocations {
    let cluster: Vec<Range> = cluster.iter().map(|text| range(text)).collect();
    Allocations::new(&cluster, MaskSizes { ipv4: 24, ipv6: 64 }).expect("ranges that go together")
}

fn given(decision: &Decision) -> Vec<String> {
    match decision {
        Decision::Assign(ranges) => ranges.iter().map(ToString::to_string).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn cidrs_round_trip() {
    let cases = [
        ("10.42.7.9/16", Some("10.42.0.0/16")),
        ("0.0.0.0/0", Some("0.0.0.0/0")),
        ("10.0.0.1/32", Some("10.0.0.1/32")),
        ("fd00:42::7/48", Some("fd00:42::/48")),
        ("::/0", Some("::/0")),
        ("10.0.0.0/33", None),
        ("10.0.0.0", None),
        ("ten/8", None),
        ("::/129", None),
    ];
    for (text, expected) in cases {
        let parsed = text.parse::<Range>().ok().map(|range| range.to_string());
        assert_eq!(parsed.as_deref(), expected, "{text}");
    }
}

#[test]
fn ranges_overlap_where_they_share_an_address() {
    let cases = [
        ("10.42.0.0/16", "10.42.7.0/24", true),
        ("10.42.7.0/24", "10.42.0.0/16", true),
        ("10.42.7.0/24", "10.42.8.0/24", false),
        ("0.0.0.0/0", "10.0.0.0/8", true),
        ("0.0.0.0/0", "::/0", false),
        ("fd00::/64", "fd00:0:0:1::/64", false),
    ];
    for (one, other, expected) in cases {
        assert_eq!(range(one).overlaps(&range(other)), expected, "{one} {other}");
    }
}

#[test]
fn parts_are_counted_and_found() {
    assert_eq!(range("10.42.0.0/16").subnet_count(24), 256);
    assert_eq!(range("10.42.0.0/24").subnet_count(24), 1);
    assert_eq!(range("10.42.0.0/25").subnet_count(24), 0);
    assert_eq!(range("10.42.0.0/16").nth_subnet(24, 255), Some(range("10.42.255.0/24")));
    assert_eq!(range("10.42.0.0/16").nth_subnet(24, 256), None);
    assert_eq!(range("fd00::/48").nth_subnet(64, 3), Some(range("fd00:0:0:3::/64")));
    let within = |other: &str| range("10.42.0.0/16").overlapping_subnets(24, &range(other));
    assert_eq!(within("10.42.3.0/24"), Some((3, 3)));
    assert_eq!(within("10.42.4.0/23"), Some((4, 5)));
    assert_eq!(within("10.42.4.128/25"), Some((4, 4)));
    assert_eq!(within("10.0.0.0/8"), Some((0, 255)));
    assert_eq!(within("10.43.0.0/16"), None);
}

#[test]
fn every_node_gets_a_distinct_stable_cidr() {
    let mut pool = pool(&["10.42.0.0/16", "fd00::/48"]);
    let bare = Node::default();
    assert_eq!(given(&pool.decide("a", &bare)), ["10.42.0.0/24", "fd00::/64"]);
    assert_eq!(given(&pool.decide("b", &bare)), ["10.42.1.0/24", "fd00:0:0:1::/64"]);
    assert_eq!(
        given(&pool.decide("a", &bare)),
        ["10.42.0.0/24", "fd00::/64"],
        "the write may have been lost"
    );
    assert_eq!(pool.decide("a", &node(&["10.42.0.0/24", "fd00::/64"])), Decision::Settled);
}

#[test]
fn existing_cidrs_are_not_reassigned() {
    let mut pool = pool(&["10.42.0.0/22"]);
    pool.observe_node("old", &node(&["10.42.0.0/24"]));
    pool.observe_node("far", &node(&["10.42.3.0/24"]));
    pool.observe_node("large", &node(&["10.42.2.0/25"]));
    assert_eq!(given(&pool.decide("new", &Node::default())), ["10.42.1.0/24"]);
    assert_eq!(pool.decide("late", &Node::default()), Decision::Exhausted);
    assert_eq!(pool.decide("late", &Node::default()), Decision::Exhausted, "nothing was taken by trying");
    pool.release("old");
    assert_eq!(given(&pool.decide("late", &Node::default())), ["10.42.0.0/24"]);
}

#[test]
fn a_released_cidr_is_not_reused_at_once() {
    let mut pool = pool(&["10.42.0.0/22"]);
    pool.decide("a", &Node::default());
    pool.release("a");
    assert_eq!(given(&pool.decide("b", &Node::default())), ["10.42.1.0/24"]);
}

#[test]
fn ranges_that_two_nodes_have_are_reported_and_stay_taken_until_both_are_gone() {
    let mut pool = pool(&["10.42.0.0/24"]);
    pool.observe_node("a", &node(&["10.42.0.0/24"]));
    assert_eq!(pool.decide("b", &node(&["10.42.0.0/24"])), Decision::Overlap("a".to_owned()));
    pool.release("a");
    assert_eq!(pool.decide("c", &Node::default()), Decision::Exhausted);
    assert_eq!(pool.decide("b", &node(&["10.42.0.0/24"])), Decision::Settled);
    pool.release("b");
    assert_eq!(given(&pool.decide("c", &Node::default())), ["10.42.0.0/24"]);
}

#[test]
fn overlaps_are_found_for_ranges_of_any_size_and_outside_the_cluster_cidr() {
    let cases = [
        ("10.42.0.0/24", "10.42.1.0/24", false),
        ("10.42.0.0/25", "10.42.0.128/25", false),
        ("10.42.1.0/24", "10.42.0.0/23", true),
        ("10.0.0.0/8", "10.42.1.0/24", true),
        ("10.9.0.0/24", "10.0.0.0/8", true),
        ("10.9.0.0/24", "10.9.0.0/24", true),
    ];
    for (first, second, overlap) in cases {
        let mut pool = pool(&["10.42.0.0/16"]);
        pool.observe_node("a", &node(&[first]));
        let expected = if overlap { Decision::Overlap("a".to_owned()) } else { Decision::Settled };
        assert_eq!(pool.decide("b", &node(&[second])), expected, "{first} {second}");
    }
}

#[test]
fn dual_stack_allocation_is_all_or_nothing() {
    let mut pool = pool(&["10.42.0.0/23", "fd00::/64"]);
    pool.decide("a", &Node::default());
    assert_eq!(pool.decide("b", &Node::default()), Decision::Exhausted);
    pool.release("a");
    assert_eq!(given(&pool.decide("b", &Node::default())), ["10.42.0.0/24", "fd00::/64"]);
}

#[test]
fn invalid_configurations_are_rejected() {
    let refused = |cluster: &[&str]| {
        let cluster: Vec<Range> = cluster.iter().map(|text| range(text)).collect();
        Allocations::new(&cluster, MaskSizes { ipv4: 24, ipv6: 64 }).expect_err("refused")
    };
    assert!(matches!(refused(&["10.0.0.0/16", "10.1.0.0/16"]), RangesError::SameFamily(..)));
    assert!(matches!(refused(&["10.0.0.0/25"]), RangesError::TooSmall { .. }));
    assert!(matches!(refused(&["10.0.0.0/7"]), RangesError::TooLarge { .. }));
    for (cluster, services) in [("10.42.0.0/16", "10.42.7.0/24"), ("10.43.7.0/24", "10.43.0.0/16")] {
        let words = check_no_overlap(&range(cluster), &range(services)).expect_err("refused").to_string();
        assert!(words.starts_with(&format!("cluster CIDR {cluster} overlaps with service CIDR {services};")));
    }
    assert_eq!(check_no_overlap(&range("10.42.0.0/16"), &range("10.43.0.0/16")), Ok(()));
}
