//! The URL of a view, which holds all of its state.

use std::collections::BTreeMap;
use std::fmt;

use api_client::path::escape;
use percent_encoding::percent_decode_str;
use small_code::CollectBTree;

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// A decoded path and query. It always prints as a path of this origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    segments: Vec<String>,
    parameters: BTreeMap<String, String>,
}

impl Location {
    pub fn new(segments: &[&str]) -> Location {
        let segments = segments.iter().filter(|segment| !segment.is_empty());
        Location { segments: segments.map(ToString::to_string).collect(), parameters: BTreeMap::new() }
    }

    pub fn parse(url: &str) -> Location {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        Location {
            segments: path.split('/').filter(|segment| !segment.is_empty()).map(decode).collect(),
            parameters: api_machinery::query::pairs(query).into_owned().collect_btree(),
        }
    }

    pub fn segments(&self) -> Vec<&str> {
        self.segments.iter().map(String::as_str).collect()
    }

    /// A parameter; empty if it is absent.
    pub fn get(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }

    pub fn with(&self, name: &str, value: &str) -> Location {
        let mut changed = self.clone();
        changed.parameters.insert(name.to_owned(), value.to_owned());
        changed
    }
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let segments: Vec<_> = self.segments.iter().map(|segment| escape(segment)).collect();
        write!(out, "/{}", segments.join("/"))?;

        let mut separator = '?';
        for (name, value) in self.parameters.iter().filter(|(_, value)| !value.is_empty()) {
            write!(out, "{separator}{}={}", escape(name), escape(value))?;
            separator = '&';
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_survives_and_no_link_leaves_the_origin() {
        let location = Location::new(&["r", "a/b?c#d+é"]).with("q", "x&y=z +%");
        assert_eq!(Location::parse(&location.to_string()), location);
        assert_eq!(Location::parse("//other.invalid/\\x").to_string(), "/other.invalid/%5Cx");
    }
}
