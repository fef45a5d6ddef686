//! Merges the responses of several servers to one query. Pure.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use small_code::StableSort;

/// A response ends after so many changes or bytes.
pub const PAGE_CHANGES: usize = 100;
pub const PAGE_BYTES: usize = 2 << 20;

/// A response. The changes are not parsed, since they hold whole objects.
#[derive(Serialize, Deserialize)]
pub struct Page<'a> {
    kind: &'a str,
    /// Newest first.
    #[serde(borrow)]
    items: Vec<&'a RawValue>,
    /// The revision below which the next page starts.
    #[serde(rename = "continue")]
    next: Option<String>,
    complete: bool,
    confidential: bool,
    /// Whether the changes of other servers are missing.
    shared: bool,
    hidden: bool,
    #[serde(skip_deserializing)]
    missing: Vec<MissingServer>,
}

/// A server that has not contributed.
#[derive(Debug, Serialize)]
pub struct MissingServer {
    pub server: String,
    pub reason: String,
    /// A time after which it has served no change, if one is known.
    pub until: Option<String>,
}

#[derive(Deserialize)]
struct Change {
    revision: u64,
}

pub fn merge<'a>(pages: Vec<Page<'a>>, missing: Vec<MissingServer>) -> anyhow::Result<Page<'a>> {
    let mut merged = Page {
        kind: "History",
        items: Vec::new(),
        next: None,
        complete: pages.iter().all(|page| page.complete),
        confidential: pages.iter().any(|page| page.confidential),
        shared: !missing.is_empty(),
        hidden: pages.iter().any(|page| page.hidden),
        missing,
    };

    // Below the end of any server's page, that server may have changes which it has not sent.
    let mut end = None;
    let mut changes = Vec::new();
    for page in pages {
        end = end.max(page.next.map(|token| token.parse::<u64>()).transpose()?);
        for item in page.items {
            changes.push((serde_json::from_str::<Change>(item.get())?.revision, item));
        }
    }
    changes.retain(|(revision, _)| Some(*revision) >= end);
    changes.stable_sort_by_key(|(revision, _)| Reverse(*revision));

    let mut bytes = 0;
    let mut last = None;
    for (revision, item) in changes {
        if merged.items.len() >= PAGE_CHANGES || bytes >= PAGE_BYTES {
            end = last;
            break;
        }
        bytes += item.get().len();
        last = Some(revision);
        merged.items.push(item);
    }
    merged.next = end.map(|revision| revision.to_string());
    Ok(merged)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// What a server with these revisions responds, `size` at a time.
    fn respond(revisions: &[u64], below: u64, size: usize) -> String {
        let earlier: Vec<u64> = revisions.iter().rev().copied().filter(|one| *one < below).collect();
        let items: Vec<Value> = earlier.iter().take(size).map(|one| json!({"revision": one})).collect();
        let next = (earlier.len() > size).then(|| earlier[size - 1].to_string());
        json!({
            "kind": "History", "items": items, "continue": next, "complete": true, "confidential": false, "shared": true,
            "hidden": false,
        })
        .to_string()
    }

    #[test]
    fn paging_yields_each_change_of_each_server_once_and_in_order() {
        let served_by = |wanted: fn(&u64) -> bool| (1..=500).filter(wanted).collect::<Vec<u64>>();
        let servers = [
            (served_by(|revision| *revision > 100 && revision % 7 == 0), 3),
            (served_by(|revision| *revision > 100 && revision % 7 != 0), PAGE_CHANGES),
            (served_by(|revision| *revision <= 100), PAGE_CHANGES),
            (Vec::new(), PAGE_CHANGES),
        ];

        let mut seen = Vec::new();
        let mut next = Some(u64::MAX);
        while let Some(below) = next {
            let responses = servers.each_ref().map(|(revisions, size)| respond(revisions, below, *size));
            let pages = responses.iter().map(|text| serde_json::from_str(text).expect("a page")).collect();
            let page = merge(pages, Vec::new()).expect("merged");
            assert!(page.items.len() <= PAGE_CHANGES && !page.shared);

            let revision = |item: &&RawValue| serde_json::from_str::<Change>(item.get()).expect("a change");
            seen.extend(page.items.iter().map(|item| revision(item).revision));
            next = page.next.map(|token| token.parse().expect("a revision"));
        }
        assert_eq!(seen, (1..=500).rev().collect::<Vec<u64>>());
    }
}
