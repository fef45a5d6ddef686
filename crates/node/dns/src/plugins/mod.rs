//! CoreDNS's `log`, `rewrite name`, `template` and `hosts`, which act on a query in that order, before the zone, and its
//! `forward`, which comes after. Pure.

mod forward;
mod hosts;
mod log;
mod pattern;
mod record_text;
mod rewrite;
mod template;

use std::collections::BTreeMap;
use std::net::IpAddr;

use simple_dns::Packet;

pub(crate) use self::forward::Forward;
pub use self::forward::Route;
use self::hosts::Hosts;
pub(crate) use self::log::Exchange;
use self::log::Log;
use self::rewrite::Rewrite;
use self::template::Template;
use crate::corefile::Directive;
use crate::message::{Name, Query, RecordData, Response, ResponseCode, Transport, record_type};

/// The most `rewrite` rules of a block, and the most of `forward`. Each query tries them in turn.
const MAX_RULES: usize = 256;
const MAX_TEMPLATES: usize = 64;
/// The most `hosts` of a block, and the most of `log`.
const MAX_PLUGINS: usize = 16;
/// Plugins that change no response, or whose work the server does anyway.
const IGNORED_PLUGINS: [&str; 9] =
    ["cache", "debug", "errors", "health", "loadbalance", "loop", "prometheus", "ready", "reload"];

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
    #[error("{0:?} is not a valid regular expression, or is too large")]
    Pattern(String),
    #[error("template: line {0}: {1}")]
    Template(usize, &'static str),
    #[error("forward: the option {0:?} is not supported; it needs CoreDNS")]
    ForwardOption(String),
    #[error("{0:?} is not an IP address with an optional port")]
    NameServer(String),
    #[error("{0:?} is the cluster DNS itself")]
    OwnAddress(String),
    #[error("a block may have {1} of the plugin {0}")]
    TooMany(&'static str, usize),
}

/// What the plugins of a block are parsed with.
pub(crate) struct BlockContext<'a> {
    pub zones: &'a [&'a str],
    /// Whether it is the block that has the cluster's names.
    pub is_main: bool,
    /// The ConfigMap's data.
    pub files: &'a BTreeMap<String, String>,
    /// Those of the cluster DNS.
    pub own_addresses: &'a [IpAddr],
}

/// The plugins of one server block.
#[derive(Clone, Debug, Default)]
pub(crate) struct Plugins {
    logs: Vec<Log>,
    rewrites: Vec<Rewrite>,
    templates: Vec<Template>,
    hosts: Vec<Hosts>,
    forwards: Vec<Forward>,
}

/// What the plugins make of a query.
pub(crate) enum Outcome {
    Unchanged,
    /// Send this response.
    Answer(Vec<u8>),
    /// Resolve this query instead, and pass its response to [`restore_name`].
    Rewritten(Vec<u8>),
    Alias(Box<Alias>),
}

/// A response that ends in a CNAME, and still lacks the addresses of its target.
pub(crate) struct Alias {
    pub query: Query,
    pub response: Response,
    pub target_query: Vec<u8>,
}

fn push_limited<T>(
    list: &mut Vec<T>,
    plugin: T,
    name: &'static str,
    limit: usize,
) -> Result<(), PluginError> {
    if list.len() == limit {
        return Err(PluginError::TooMany(name, limit));
    }
    list.push(plugin);
    Ok(())
}

impl Plugins {
    pub fn forwarding(forward: Forward) -> Self {
        Self { forwards: vec![forward], ..Self::default() }
    }

    /// Whether one of them responds to queries or changes them.
    pub fn responds(&self) -> bool {
        !(self.rewrites.is_empty() && self.templates.is_empty() && self.hosts.is_empty())
    }

    pub fn forwards(&self) -> bool {
        !self.forwards.is_empty()
    }

    pub fn logs(&self) -> bool {
        !self.logs.is_empty()
    }

    pub fn add(&mut self, directive: &Directive<'_>, block: &BlockContext<'_>) -> Result<(), PluginError> {
        match directive.words[0] {
            "log" => push_limited(&mut self.logs, Log::parse(directive)?, "log", MAX_PLUGINS),
            "rewrite" => push_limited(&mut self.rewrites, Rewrite::parse(directive)?, "rewrite", MAX_RULES),
            "template" => {
                let template = Template::parse(directive, block.zones)?;
                if block.is_main && template.fails_other_names() {
                    return Err(PluginError::Invalid(
                        "template needs `fallthrough` or a zone here, or no other name would resolve",
                    ));
                }
                push_limited(&mut self.templates, template, "template", MAX_TEMPLATES)
            }
            "hosts" => {
                let hosts = Hosts::parse(directive, block.files)?;
                if block.is_main && hosts.takes_all_names() {
                    return Err(PluginError::Invalid(
                        "hosts needs `fallthrough` here, or no other name would resolve",
                    ));
                }
                push_limited(&mut self.hosts, hosts, "hosts", MAX_PLUGINS)
            }
            "forward" => {
                let forward = Forward::parse(directive, block.own_addresses)?;
                if block.is_main && forward.has_loopback_server() {
                    return Err(PluginError::Invalid(
                        "forward: in k3s a loopback address leads to another port of CoreDNS, which is not served here",
                    ));
                }
                push_limited(&mut self.forwards, forward, "forward", MAX_RULES)
            }
            other if IGNORED_PLUGINS.contains(&other) => Ok(()),
            other => Err(PluginError::Unsupported(other.to_owned())),
        }
    }

    pub fn apply(&self, query: &Query, transport: Transport) -> Outcome {
        let original = query.name.to_lowercase();
        let name = rewrite::apply(&self.rewrites, &original);
        if let Some(response) = self.templates.iter().find_map(|template| template.respond(query, &name)) {
            return answer_or_alias(query, response, transport);
        }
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

    /// That of the first `forward` for a normalized name.
    pub fn route_for(&self, name: &str) -> Option<&Route> {
        self.forwards.iter().find(|forward| forward.covers(name)).map(|forward| &forward.route)
    }

    /// The line of the first `log` for the query's name.
    pub fn log_line(&self, query: &Query, exchange: &Exchange<'_>) -> Option<String> {
        let name = query.name.to_lowercase();
        self.logs.iter().find(|log| log.covers(&name))?.line(query, exchange)
    }
}

/// Resolvers in pods do not follow a CNAME themselves.
fn answer_or_alias(query: &Query, response: Response, transport: Transport) -> Outcome {
    let asks_for_address = matches!(query.record_type, record_type::A | record_type::AAAA);
    match response.answers.last().map(|record| &record.data) {
        Some(RecordData::Cname(target)) if asks_for_address => {
            let target_query = query.encode_for(target);
            Outcome::Alias(Box::new(Alias { query: query.clone(), response, target_query }))
        }
        _ => Outcome::Answer(response.encode(query, transport)),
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
