//! The `template` plugin: responses that are made from the queried name. Pure.
//!
//! Of Go's templates it has only the actions that insert a value.

use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::util::captures::Captures;

use super::{PluginError, is_in_zone, normalize, pattern, record_text};
use crate::corefile::Directive;
use crate::message::{CLASS_ANY, CLASS_INTERNET, Query, Record, Response, ResponseCode, record_type};

/// The most patterns of a template, and the most records of each section.
const MAX_ENTRIES: usize = 32;
const MAX_RECORD_BYTES: usize = 2048;

#[derive(Clone, Debug, Default)]
pub(super) struct Template {
    record_type: u16,
    zones: Vec<String>,
    /// Without any, it matches all names.
    patterns: Vec<PikeVM>,
    /// The zones whose names go on to the next plugin if no pattern matches.
    fallthrough: Vec<String>,
    code: ResponseCode,
    answers: Vec<RecordTemplate>,
    authority: Vec<RecordTemplate>,
    additional: Vec<RecordTemplate>,
}

/// The text of a record, in parts.
#[derive(Clone, Debug)]
struct RecordTemplate(Vec<Part>);

#[derive(Clone, Debug)]
enum Part {
    Text(String),
    Name,
    Zone,
    Type,
    /// A group of the pattern, by its name or number.
    Group(String),
}

/// What a record is made from. The names have their final dots.
struct Values<'a> {
    name: &'a str,
    zone: &'a str,
    record_type: u16,
    groups: Option<&'a Captures>,
}

impl Template {
    /// `block_zones` apply if it names none.
    pub fn parse(directive: &Directive<'_>, block_zones: &[&str]) -> Result<Self, PluginError> {
        const USAGE: &str = "expected `template IN|ANY TYPE [ZONE...]`";
        let [_, class, kind, zones @ ..] = directive.words.as_slice() else {
            return Err(PluginError::Invalid(USAGE));
        };
        if !["IN", "ANY"].contains(&class.to_ascii_uppercase().as_str()) {
            return Err(PluginError::Invalid(USAGE));
        }

        let zones = if zones.is_empty() { block_zones } else { zones };
        let mut template = Self {
            record_type: record_type::parse(kind).ok_or(PluginError::Invalid(USAGE))?,
            zones: zones.iter().map(|zone| normalize(zone)).collect(),
            ..Self::default()
        };
        for option in &directive.body {
            template.add_option(option)?;
        }
        Ok(template)
    }

    fn add_option(&mut self, option: &Directive<'_>) -> Result<(), PluginError> {
        let invalid = |problem| PluginError::Template(option.line, problem);
        match option.words.as_slice() {
            ["answer", texts @ ..] => add_records(&mut self.answers, texts).map_err(invalid)?,
            ["authority", texts @ ..] => add_records(&mut self.authority, texts).map_err(invalid)?,
            ["additional", texts @ ..] => add_records(&mut self.additional, texts).map_err(invalid)?,
            ["match", patterns @ ..] if self.patterns.len() + patterns.len() > MAX_ENTRIES => {
                return Err(invalid("there are more than 32 patterns"));
            }
            ["match", patterns @ ..] => {
                for text in patterns {
                    self.patterns.push(pattern::compile(text)?);
                }
            }
            ["rcode", name] => {
                let known = ResponseCode::NAMES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
                self.code = known.ok_or(invalid("this rcode is not supported"))?.1;
            }
            ["fallthrough"] => self.fallthrough = vec![String::new()],
            ["fallthrough", zones @ ..] => {
                self.fallthrough = zones.iter().map(|zone| normalize(zone)).collect()
            }
            // CoreDNS ignores the first. The second only explains a response.
            ["upstream" | "ederror", ..] => {}
            _ => return Err(invalid("expected match, answer, authority, additional, rcode or fallthrough")),
        }
        Ok(())
    }

    /// Whether it fails the names of all zones that its patterns do not match.
    pub fn fails_other_names(&self) -> bool {
        let has_root = |zones: &[String]| zones.iter().any(String::is_empty);
        has_root(&self.zones) && !self.patterns.is_empty() && !has_root(&self.fallthrough)
    }

    /// The response to `query`, which asks for `name` after rewriting. `None` passes it on.
    pub fn respond(&self, query: &Query, name: &str) -> Option<Response> {
        let zone = self.zones.iter().filter(|zone| is_in_zone(name, zone)).max_by_key(|zone| zone.len())?;
        let is_of_type = [query.record_type, record_type::ANY].contains(&self.record_type)
            || query.record_type == record_type::ANY;
        if !is_of_type || ![CLASS_INTERNET, CLASS_ANY].contains(&query.class) {
            return None;
        }

        let failure = Response::error(ResponseCode::ServerFailure);
        let with_dot = format!("{name}.");
        let groups = self.patterns.iter().find_map(|pattern| pattern::find(pattern, &with_dot));
        if groups.is_none() && !self.patterns.is_empty() {
            let falls_through = self.fallthrough.iter().any(|zone| is_in_zone(name, zone));
            return if falls_through { None } else { Some(failure) };
        }

        let values = Values {
            name: &with_dot,
            zone: &format!("{zone}."),
            record_type: if query.record_type == record_type::ANY {
                self.record_type
            } else {
                query.record_type
            },
            groups: groups.as_ref(),
        };
        Some(self.fill_in(&values, query).unwrap_or(failure))
    }

    /// `None` if a record is invalid with these values.
    fn fill_in(&self, values: &Values<'_>, query: &Query) -> Option<Response> {
        let mut response = Response::error(self.code);
        for (templates, records) in [
            (&self.answers, &mut response.answers),
            (&self.authority, &mut response.authority),
            (&self.additional, &mut response.additional),
        ] {
            for template in templates {
                let mut record = template.fill_in(values)?;
                // The client's name may have been rewritten.
                if record.owner.to_lowercase() == normalize(values.name) {
                    record.owner = query.name.clone();
                }
                records.push(record);
            }
        }
        Some(response)
    }
}

fn add_records(records: &mut Vec<RecordTemplate>, texts: &[&str]) -> Result<(), &'static str> {
    if records.len() + texts.len() > MAX_ENTRIES {
        return Err("a section has more than 32 records");
    }
    for text in texts {
        records.push(RecordTemplate::parse(text)?);
    }
    Ok(())
}

impl RecordTemplate {
    fn parse(text: &str) -> Result<Self, &'static str> {
        const RECORD: &str =
            "expected `NAME [TTL] [IN] TYPE DATA` of the type A, AAAA, CNAME, MX, NS, PTR, SOA, SRV or TXT";
        const ACTIONS: &str =
            "only .Name, .Zone, .Class, .Type, .Group.NAME and `index .Match N` are supported in {{ }}";
        if text.len() > MAX_RECORD_BYTES {
            return Err("a record is longer than 2048 bytes");
        }

        let text = text.replace("\\\"", "\"");
        let mut pieces = text.split("{{");
        let mut parts = vec![Part::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let (action, after) = piece.split_once("}}").ok_or(ACTIONS)?;
            parts.extend([Part::parse(action).ok_or(ACTIONS)?, Part::Text(after.to_owned())]);
        }

        // A record that depends on a group or on the type is known only with a query.
        let template = Self(parts);
        let is_valid = if template.0.iter().any(|part| matches!(part, Part::Group(_) | Part::Type)) {
            text.split_whitespace().any(|word| record_text::is_supported(word) || word.contains(".Type"))
        } else {
            let sample = Values { name: "a.b.", zone: "b.", record_type: record_type::A, groups: None };
            template.fill_in(&sample).is_some()
        };
        if is_valid { Ok(template) } else { Err(RECORD) }
    }

    fn fill_in(&self, values: &Values<'_>) -> Option<Record> {
        let mut text = String::new();
        for part in &self.0 {
            match part {
                Part::Text(fixed) => text += fixed,
                Part::Name => text += values.name,
                Part::Zone => text += values.zone,
                Part::Type => text += &record_type::name(values.record_type),
                Part::Group(group) => text += values.group(group),
            }
        }
        record_text::parse(&text)
    }
}

impl Part {
    fn parse(action: &str) -> Option<Self> {
        Some(match Vec::from_iter(action.split_whitespace())[..] {
            [".Name" | ".Question.Name"] => Self::Name,
            [".Zone"] => Self::Zone,
            [".Class"] => Self::Text("IN".to_owned()),
            [".Type"] => Self::Type,
            ["index", ".Match" | ".Group", group] => Self::Group(group.trim_matches('"').to_owned()),
            [field] => Self::Group(field.strip_prefix(".Group.")?.to_owned()),
            _ => return None,
        })
    }
}

impl Values<'_> {
    /// Empty if the group did not match. Without a pattern, the whole name has.
    fn group(&self, group: &str) -> &str {
        let Some(groups) = self.groups else { return if group == "0" { self.name } else { "" } };
        let span = match group.parse() {
            Ok(number) => groups.get_group(number),
            Err(_) => groups.get_group_by_name(group),
        };
        span.and_then(|span| self.name.get(span.range())).unwrap_or_default()
    }
}
