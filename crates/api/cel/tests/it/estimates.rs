//! Static cost estimates against those of kube-apiserver 1.34, which `estimates.txt` lists.

use cel::Environment;
use serde_json::json;

use crate::tables::lines;

fn estimate(rule: &str) -> u64 {
    let text = |length: u64| json!({"type": "string", "maxLength": length});
    let list = |items, count: u64| json!({"type": "array", "maxItems": count, "items": items});
    let leg =
        json!({"type": "object", "properties": {"count": {"type": "integer"}, "stops": list(text(50), 100)}});
    let schema = json!({"type": "object", "properties": {
        "text": {"type": "string"}, "short": text(20), "few": list(text(20), 4), "legs": list(leg, 8),
        "port": {"x-kubernetes-int-or-string": true, "maxLength": 10},
        "labels": {"type": "object", "maxProperties": 5, "additionalProperties": text(30)},
    }});
    let schema = cel::schema::declare(&schema, false).expect("it has a type");
    let program = Environment::new().with("self", schema).compile(rule);
    program.unwrap_or_else(|error| panic!("{rule}: {error}")).estimated_cost().max
}

#[test]
fn estimates_equal_upstreams() {
    for (rule, expected) in lines(include_str!("estimates.txt")) {
        assert_eq!(estimate(rule).to_string(), expected, "{rule}");
    }
}

/// Upstream loses the sizes of these items, and refuses the rules.
#[test]
fn size_bounds_survive_conditions_sums_and_filters() {
    let lists = [
        "(has(self.legs) ? self.legs : [])",
        "(self.legs + self.legs)",
        "self.legs.filter(leg, leg.count > 0)",
    ];
    for list in lists {
        let cost = estimate(&format!("{list}.all(leg, leg.stops.all(stop, stop.contains('a')))"));
        assert!((8 * 100 * 20..50_000).contains(&cost), "{list}: {cost}");
    }
}

#[test]
fn list_extensions_have_bounded_estimates() {
    assert_eq!(estimate("self.few.reverse().size() > 0"), 2 + (4 + 11) + 2);
    assert_eq!(estimate("self.few.distinct().size() > 0"), 2 + (2 * 4 * 4 + 11) + 2);
    assert_eq!(estimate("self.few.sort().size() > 0"), 2 + (34 + 11) + 2);
    assert_eq!(estimate("self.few.slice(1, 3).size() > 0"), 2 + (2 + 11) + 2);
    assert_eq!(estimate("lists.range(5).all(i, true)"), (5 + 11) + 1 + 5 * 3);
    assert_eq!(estimate("lists.range(self.legs[0].count).size() > 0"), u64::MAX);
}
