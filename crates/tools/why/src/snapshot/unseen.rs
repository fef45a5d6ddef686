//! What an explanation had to do without.

use crate::snapshot::requests::Error;
use crate::text::Text;

/// Something that could not be read or examined.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unseen {
    pub(crate) what: Text,
    reason: Option<Text>,
}

impl Unseen {
    /// `what` completes "Could not list ...".
    pub fn new(what: impl Into<Text>) -> Unseen {
        Unseen { what: what.into(), reason: None }
    }

    pub(crate) fn because(what: impl Into<Text>, reason: impl Into<Text>) -> Unseen {
        Unseen { what: what.into(), reason: Some(reason.into()) }
    }

    pub(crate) fn failed(what: impl Into<Text>, error: &Error) -> Unseen {
        Unseen::because(what, text!("{}", error))
    }

    /// What it is, with the reason.
    pub fn to_text(&self) -> Text {
        match &self.reason {
            Some(reason) => text!("{} ({})", self.what, reason),
            None => self.what.clone(),
        }
    }
}

/// One entry for all that the user may not read, and one for each other thing. A kubelet that is down fails a request for each
/// of its pods, with another message each time.
pub fn summarize_unseen(unseen: &[Unseen]) -> Vec<Text> {
    let mut forbidden = Vec::new();
    let mut failed: Vec<(&Unseen, usize)> = Vec::new();
    for entry in unseen {
        if entry.reason.as_ref().is_some_and(|reason| reason.contains("forbidden")) {
            if !forbidden.contains(&&entry.what) {
                forbidden.push(&entry.what);
            }
        } else if let Some((_, count)) = failed.iter_mut().find(|(first, _)| first.what == entry.what) {
            *count += 1;
        } else {
            failed.push((entry, 1));
        }
    }

    let mut entries = Vec::new();
    if !forbidden.is_empty() {
        entries.push(text!("{} (forbidden)", Text::join(&forbidden, ", ")));
    }
    for (first, count) in failed {
        entries.push(match &first.reason {
            Some(reason) if count > 1 => text!("{} ({} failures, such as: {})", first.what, count, reason),
            _ => first.to_text(),
        });
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_to_read_the_same_thing_are_one_entry() {
        let of_pod = |pod: usize| Unseen::because("logs", text!("pod {} is unreachable", pod));
        let mut unseen = Vec::from_iter((0..300).map(of_pod));
        unseen.push(Unseen::because("events", "the request timed out"));
        unseen.extend(["nodes", "logs"].map(|what| Unseen::because(what, "forbidden")));

        let expected = [
            "nodes, logs (forbidden)",
            "logs (300 failures, such as: pod 0 is unreachable)",
            "events (the request timed out)",
        ];
        assert_eq!(Vec::from_iter(summarize_unseen(&unseen).iter().map(Text::verbatim)), expected);
    }
}
