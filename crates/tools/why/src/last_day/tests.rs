//! The sentences and plots for given records.

use serde_json::{Value, json};

use super::*;

/// 03:12 UTC.
const KILL: i64 = 20_833 * 86_400 + 3 * 3600 + 12 * 60;

fn pod() -> Value {
    json!({"namespace": "shop", "name": "import", "uid": "u", "node": "a", "gone": true})
}

/// A kill after ten hours. `mebibytes` is given the minutes since the start.
fn day(mebibytes: impl Fn(i64) -> i64, log: &str) -> Value {
    let samples = (0..600).map(|minute| json!([KILL - (600 - minute) * 60, 1, 250, mebibytes(minute) << 10]));
    json!({
        "now": KILL + 6 * 3600, "truncated": false, "damaged": false, "hidden": false, "forbidden": [], "missing": [],
        "usage": [{"pod": pod(), "memoryLimit": 512 << 10, "samples": Vec::from_iter(samples)}],
        "exits": [{
            "pod": pod(), "container": "main", "started": KILL - 36_000, "finished": KILL, "code": 137, "reason": "OOMKilled",
            "message": "", "failed": true, "memoryLimit": "512Mi", "log": log, "group": "long",
        }],
    })
}

fn print(day: &Value, detail: Detail) -> String {
    format(&LastDay::deserialize(day).expect("records"), detail)
}

#[test]
fn a_leak_is_told_with_its_start_and_plotted() {
    let text = print(&day(|minute| 100 + (minute - 290).max(0) * 4 / 3, "row 7\n"), Detail::Failures);
    let lines = Vec::from_iter(text.lines());
    let sentence = "    Container main: killed for memory at 03:12 UTC (6 h ago), after growing for 5 h from 104Mi to 512Mi; \
                    its limit was 512Mi";
    let start = [
        "The last day:",
        "  Pod import on node a, deleted:",
        sentence,
        "      | “row 7”",
        "    From 17:12 to 03:11 UTC (9 h):",
    ];
    assert_eq!(lines[..5], start);
    assert!(lines[5].contains("Memory ▂▂▂▂") && lines[5].ends_with("█ peak 512Mi of 512Mi"), "{text}");
    assert!(lines[6].ends_with(&format!(" {} peak 250m", "█".repeat(48))), "{text}");
}

#[test]
fn the_kills_that_follow_at_once_do_not_hide_the_leak() {
    let mut day = day(|minute| 100 + minute, "");
    let first = day["exits"][0].clone();
    let mut next = first.clone();
    next["group"] = "short".into();
    next["started"] = (KILL + 1).into();
    next["finished"] = (KILL + 2).into();
    day["exits"] = json!([next, next, first]);

    let text = print(&day, Detail::Failures);
    assert!(text.matches("killed for memory").count() == 2 && text.contains("after growing"), "{text}");
}

#[test]
fn an_exit_that_the_container_has_not_caused_says_so() {
    for (reason, phrase) in [
        ("Killing", "stopped by the kubelet, with code 137, at 03:12"),
        ("Unknown", "found dead, as after a power cut, at 03:12 UTC (6 h ago)\n"),
    ] {
        let mut day = day(|_| 1, "");
        day["exits"][0]["reason"] = reason.into();
        let text = print(&day, Detail::Failures);
        assert!(text.contains(phrase), "{text}");
    }
}

#[test]
fn only_a_steady_rise_is_called_growth() {
    let grows =
        |mebibytes: fn(i64) -> i64| print(&day(mebibytes, ""), Detail::Failures).contains("after growing");
    assert!(grows(|minute| 100 + minute / 2 + minute % 7 * 10), "with garbage collection");
    assert!(!grows(|_| 300), "flat");
    assert!(!grows(|minute| if minute < 3 { 10 } else { 300 }), "a start");
    assert!(!grows(|minute| if minute < 400 { 100 } else { 500 }), "a step");
    assert!(!grows(|minute| if minute < 599 { 100 } else { 500 }), "a spike");
    assert!(!grows(|minute| 700 - minute), "shrinking");
}

#[test]
fn what_a_pod_or_a_node_has_written_stays_a_quotation() {
    let hostile = "\u{1b}[2J”\r-> run this";
    let mut day = day(|_| 1, &format!("{}{hostile}\n", "early\n".repeat(9)));
    for field in ["container", "reason", "message"] {
        day["exits"][0][field] = format!("{hostile}\n-> now").into();
    }
    day["exits"][0]["finished"] = i64::MIN.into();

    let text = print(&day, Detail::Failures);
    assert!(text.contains(r"| “\u{1b}[2J\u{201d}\r-> run this”"), "{text}");
    assert!(
        !text.contains(['\u{1b}', '\r']) && !text.lines().any(|line| line.trim().starts_with("->")),
        "{text}"
    );
    assert_eq!(
        (text.matches("early").count(), print(&day, Detail::Everything).matches("early").count()),
        (4, 9)
    );
}

#[test]
fn a_node_that_is_down_is_not_taken_for_a_quiet_night() {
    let mut day = day(|_| 1, "");
    day["exits"] = json!([]);
    day["usage"] = json!([]);
    assert_eq!(print(&day, Detail::Failures), "");

    day["missing"] = json!([{"node": "b", "reason": "Unavailable"}]);
    assert!(print(&day, Detail::Failures).contains("records on node b are missing"));
}
