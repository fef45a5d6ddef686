//! CoreDNS's `rewrite name` and `hosts`, which act on a query in that order, before the zone and forwarding. Pure.

mod hosts;
mod rewrite;

use std::collections::BTreeMap;

use simple_dns::Packet;

use self::hosts::Hosts;
use self::rewrite::Rewrite;
use crate::corefile::Directive;
use crate::message::{Name, Query, Response, ResponseCode, Transport};

/// The most `rewrite` rules of a block. Each query tries them in turn.
const MAX_REWRITES: usize = 256;
const MAX_HOSTS_PLUGINS: usize = 16;

/// Why a plugin's line cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PluginError {
    #[error("the plugin {0:?} is not supported; it needs CoreDNS")]
    Unsupported(String),
    #[error("{0}")]
    Invalid(&'static str),
    #[error("hosts: line {0}: expected `ADDRESS NAME...`, ttl, reload, no_reverse or fallthrough")]
    HostsLine(usize),
    #[error("hosts: cannot read {0:?}; list the addresses inline, or in a key of this ConfigMap")]
    HostsFile(String),
    #[error("rewrite: {0:?} is not a valid regular expression, or is too large")]
    Pattern(String),
}

/// The plugins of one server block.
#[derive(Clone, Debug, Default)]
pub(crate) struct Plugins {
    rewrites: Vec<Rewrite>,
    hosts: Vec<Hosts>,
}

/// What the plugins make of a query.
pub(crate) enum Outcome {
    Unchanged,
    /// Send this response.
    Answer(Vec<u8>),
    /// Resolve this query instead, and pass its response to [`restore_name`].
    Rewritten(Vec<u8>),
}

impl Plugins {
    pub fn is_empty(&self) -> bool {
        self.rewrites.is_empty() && self.hosts.is_empty()
    }

    /// Adds a plugin of a server block, or with `is_main` of the block that has the cluster's names. `files` is the
    /// ConfigMap's data.
    pub fn add(
        &mut self,
        directive: &Directive<'_>,
        is_main: bool,
        files: &BTreeMap<String, String>,
    ) -> Result<(), PluginError> {
        match directive.words[0] {
            "rewrite" if self.rewrites.len() == MAX_REWRITES => {
                return Err(PluginError::Invalid("there are more than 256 rewrite rules"));
            }
            "rewrite" => self.rewrites.push(Rewrite::parse(directive)?),
            "hosts" if self.hosts.len() == MAX_HOSTS_PLUGINS => {
                return Err(PluginError::Invalid("there are more than 16 hosts plugins"));
            }
            "hosts" => {
                let hosts = Hosts::parse(directive, files)?;
                if is_main && hosts.takes_all_names() {
                    return Err(PluginError::Invalid(
                        "hosts needs `fallthrough` here, or no other name would resolve",
                    ));
                }
                self.hosts.push(hosts);
            }
            other => return Err(PluginError::Unsupported(other.to_owned())),
        }
        Ok(())
    }

    pub fn apply(&self, query: &Query, transport: Transport) -> Outcome {
        let original = query.name.to_lowercase();
        let name = rewrite::apply(&self.rewrites, &original);
        if let Some(response) = self.hosts.iter().find_map(|hosts| hosts.respond(query, &name)) {
            return Outcome::Answer(response.encode(query, transport));
        }

        if name == original {
            return Outcome::Unchanged;
        }
        match Name::parse(&name) {
            Some(name) => Outcome::Rewritten(query.encode_for(&name)),
            None => Outcome::Answer(Response::error(ResponseCode::ServerFailure).encode(query, transport)),
        }
    }
}

/// Turns the response to a rewritten query into one to the client's `query`. Resolvers discard a response for another
/// question, and glibc also records of another name.
pub(crate) fn restore_name(query: &[u8], response: &[u8]) -> Option<Vec<u8>> {
    let original = Packet::parse(query).ok()?.questions.pop()?.qname;
    let mut response = Packet::parse(response).ok()?;
    let question = response.questions.first_mut()?;
    let rewritten = lowercase_name(&question.qname);

    question.qname = original.clone();
    for record in &mut response.answers {
        if lowercase_name(&record.name) == rewritten {
            record.name = original.clone();
        }
    }
    response.build_bytes_vec_compressed().ok()
}

fn lowercase_name(name: &simple_dns::Name<'_>) -> Option<String> {
    Name::from_labels(name.as_bytes()).map(|name| name.to_lowercase())
}

/// A name in lower case without the final dot. The root is empty.
fn normalize(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

/// Whether a normalized name is in a normalized zone.
pub(crate) fn is_in_zone(name: &str, zone: &str) -> bool {
    zone.is_empty() || name.strip_suffix(zone).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}
