//! An `audit.k8s.io/v1` Event, and its JSON and legacy encodings. Pure.

use std::collections::BTreeMap;

use api_machinery::field::go_quote;
use serde::Serialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::policy::{Level, Stage};

/// The annotation of an event that lacks something because of its size.
pub(crate) const TRUNCATED: &str = "audit.k8s.io/truncated";

/// The encoding of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Json,
    Legacy,
}

/// A user as events name it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct User {
    /// Empty if authentication failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub username: String,
    /// The unique id, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// The groups.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Further attributes, such as the id of the credential.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ObjectReference {
    pub(crate) resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) api_group: String,
    pub(crate) api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) subresource: String,
}

/// The fields are in upstream's order.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event {
    pub(crate) kind: &'static str,
    pub(crate) api_version: &'static str,
    pub(crate) level: Level,
    #[serde(rename = "auditID")]
    pub(crate) audit_id: String,
    pub(crate) stage: Stage,
    #[serde(rename = "requestURI")]
    pub(crate) request_uri: String,
    pub(crate) verb: String,
    pub(crate) user: User,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) impersonated_user: Option<User>,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(crate) authentication_metadata: Value,
    #[serde(rename = "sourceIPs")]
    pub(crate) source_ips: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) user_agent: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) object_ref: Option<ObjectReference>,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(crate) response_status: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) request_object: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) response_object: Option<Box<RawValue>>,
    pub(crate) request_received_timestamp: String,
    pub(crate) stage_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) annotations: BTreeMap<String, String>,
}

impl Event {
    /// One line, without its terminator.
    pub(crate) fn encode(&self, format: Format) -> String {
        escape_controls(match format {
            Format::Json => serde_json::to_string(self).expect("all keys are strings"),
            Format::Legacy => self.encode_legacy(),
        })
    }

    /// Like [`Event::encode`], but without the request's and the response's object.
    pub(crate) fn encode_truncated(&mut self, format: Format) -> String {
        if self.request_object.is_none() && self.response_object.is_none() {
            return self.encode(format);
        }

        let request_object = self.request_object.take();
        let response_object = self.response_object.take();
        let was_truncated = self.annotations.insert(TRUNCATED.to_owned(), "true".to_owned()).is_some();
        let line = self.encode(format);

        // Another backend may take the whole event.
        self.request_object = request_object;
        self.response_object = response_object;
        if !was_truncated {
            self.annotations.remove(TRUNCATED);
        }
        line
    }

    /// The format of upstream's `EventString`.
    fn encode_legacy(&self) -> String {
        let nobody = User::default();
        let impersonated = self.impersonated_user.as_ref().unwrap_or(&nobody);
        let code = self.response_status["code"].as_u64().map(|code| code.to_string());

        format!(
            "{} AUDIT: id={} stage=\"{:?}\" ip={} method={} user={} groups={} as={} asgroups={} user-agent={} \
             namespace={} uri={} response={}",
            self.request_received_timestamp,
            go_quote(&self.audit_id),
            self.stage,
            quote_or(self.source_ips.first().map_or("", String::as_str), "<unknown>"),
            go_quote(&self.verb),
            quote_or(&self.user.username, "<none>"),
            quote_or(&quoted_groups(&self.user), "<none>"),
            quote_or(&impersonated.username, "<self>"),
            quote_or(&quoted_groups(impersonated), "<lookup>"),
            go_quote(&self.user_agent),
            quote_or(self.object_ref.as_ref().map_or("", |object| object.namespace.as_str()), "<none>"),
            go_quote(&self.request_uri),
            quote_or(&code.unwrap_or_default(), "<deferred>"),
        )
    }
}

fn quote_or(text: &str, placeholder: &str) -> String {
    go_quote(if text.is_empty() { placeholder } else { text })
}

fn quoted_groups(user: &User) -> String {
    user.groups.iter().map(|group| go_quote(group)).collect::<Vec<_>>().join(",")
}

/// Escapes the characters that quoted strings may still hold but that drive a terminal or break a line.
fn escape_controls(line: String) -> String {
    if line.is_ascii() && !line.as_bytes().contains(&0x7f) {
        return line;
    }

    let mut escaped = String::with_capacity(line.len());
    for character in line.chars() {
        match character {
            '\u{7f}'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            _ => escaped.push(character),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_clients_stays_text_in_both_formats() {
        let hostile = "é\n\u{1b}[2J\u{9b}\u{202e}\"";
        let user =
            User { username: hostile.to_owned(), groups: vec!["a".into(), "b".into()], ..User::default() };
        let event = Event { user, verb: "get".to_owned(), ..Event::default() };
        let json = event.encode(Format::Json);
        let legacy = event.encode(Format::Legacy);
        for line in [&json, &legacy] {
            assert_eq!(&api_machinery::terminal::escape(line), line);
        }
        assert_eq!(serde_json::from_str::<Value>(&json).expect("JSON")["user"]["username"], hostile);
        let end = r#"groups="\"a\",\"b\"" as="<self>" asgroups="<lookup>" user-agent="" namespace="<none>" uri="" response="<deferred>""#;
        assert!(legacy.ends_with(end), "{legacy}");
    }
}
