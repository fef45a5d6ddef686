//! Markup that several pages share. `html!` escapes every value, and nothing in this crate bypasses that.

use std::cmp::Reverse;
use std::sync::Arc;

use api_machinery::value_ext::ValueExt;
use bytesize::ByteSize;
use maud::{Markup, Render, html};
use serde_json::Value;
use small_code::StableSort;
use tokio::time::Instant;
use why::history::FieldChange;
use why::{Origin, Quoted, Text, Unseen};

use crate::api::Unavailable;
use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::{Entry, Health, State, abbreviate};
use crate::cluster::watches::Listing;
use crate::containment::{self, Failure};
use crate::difference::{COMPARISON_TIMEOUT, Difference, Line};
use crate::view::View;

const MAX_POD_SQUARES: usize = 40;
const MAX_INLINE_CHARACTERS: usize = 600;
const MAX_INLINE_ITEMS: usize = 30;
/// An action on a selection has a line for each object.
const MAX_ERROR_LINES: usize = 128;
const MAX_CONTAINED_BYTES: usize = 1 << 20;
/// For [`containment::spend`]: finding a kind in the catalog, and writing a URL.
const LINK_COST: usize = 16 << 10;

/// As a CSS class.
impl Render for Health {
    fn render_to(&self, out: &mut String) {
        out.push_str(match self {
            Health::Broken => "broken",
            Health::Changing => "changing",
            Health::Healthy => "healthy",
            Health::Unknown | Health::Neutral => "neutral",
        });
    }
}

impl Render for State {
    fn render(&self) -> Markup {
        html! { @if !self.text.is_empty() { span.state.(self.health) { (self.text) } } }
    }
}

/// The markup of one object, or of one part of its page. If that panics or costs too much, a notice takes its place.
pub fn contained(render: &dyn Fn() -> Markup) -> Markup {
    let failure = match containment::run(render) {
        Ok(markup) if markup.0.len() <= MAX_CONTAINED_BYTES => return markup,
        Ok(_) => Failure::TooLarge,
        Err(failure) => failure,
    };
    html! { p.notice.broken { "Not shown: " (failure) "." } }
}

pub fn card(title: &str, content: Markup) -> Markup {
    html! { section.card { h2 { (title) } (content) } }
}

/// A message of the API server may come from a webhook, or repeat what a user wrote into an object.
impl Render for Unavailable {
    fn render(&self) -> Markup {
        match self {
            Unavailable::Refused { message, .. } | Unavailable::Invalid(message) => quotation(message),
            Unavailable::Unreachable(reason) => html! { "cannot reach the API server: " (quotation(reason)) },
            Unavailable::Loading
            | Unavailable::NoSuchPage(_)
            | Unavailable::TooLarge
            | Unavailable::RulesTimedOut
            | Unavailable::Contained(_) => {
                html! { (self.to_string()) }
            }
        }
    }
}

/// Text that somebody else may have written.
pub fn quotation(text: &str) -> Markup {
    statement(&Quoted::new(text).into())
}

/// An object's name. That of a Role, for example, can be a whole sentence, which is then quoted.
pub fn object_name(name: &str) -> Markup {
    let text = why::text!("{}", name);
    match text.parts().as_slice() {
        [(Origin::Own, plain)] => html! { (plain) },
        _ => statement(&text),
    }
}

/// Only a literal at the start of the error is shown as Skiff's own. Formatted text may hold that of others, and is quoted.
pub fn error_notice(error: &anyhow::Error) -> Markup {
    let message = format!("{error:#}");
    let literal = error.downcast_ref::<&'static str>().filter(|literal| message.starts_with(**literal));
    let (own, rest) = match literal {
        Some(literal) => (*literal, message[literal.len()..].trim_start_matches(": ")),
        None => ("That failed", message.as_str()),
    };

    html! {
        p.notice.broken role="alert" {
            (own)
            @for (index, line) in rest.lines().take(MAX_ERROR_LINES).enumerate() {
                @if index == 0 { ": " } @else { br; }
                (quotation(line))
            }
            (remainder(rest.lines().count(), MAX_ERROR_LINES))
        }
    }
}

pub fn empty(title: &str, advice: &'static str) -> Markup {
    html! { div.empty { strong { (title) } p { (advice) } } }
}

pub fn unavailable(problem: &Unavailable) -> Markup {
    let (title, advice) = match problem {
        Unavailable::Loading => return html! { p.loading { "Loading…" } },
        Unavailable::Refused { code: 403, .. } => {
            ("You do not have access", "An administrator can grant it with a role.")
        }
        Unavailable::Refused { code: 404, .. } | Unavailable::NoSuchPage(_) => ("Not found", ""),
        _ => ("Not available", "The console keeps trying."),
    };
    html! { div.empty { strong { (title) } p { (problem) } @if !advice.is_empty() { p { (advice) } } } }
}

/// Says why a listing is not the whole truth, if it is not.
pub fn listing_notice(listing: &Listing) -> Markup {
    html! {
        @if let Some(problem) = &listing.problem {
            // The banner of the page covers stale entries.
            @if listing.entries.is_empty() || !problem.is_outage() { (unavailable(problem)) }
        }
        @if listing.is_truncated {
            p.notice { "There are more objects than the console keeps in memory. Choose a namespace to see the others." }
        }
    }
}

/// Counts what a list of `total` items leaves out after `shown`.
pub fn remainder(total: usize, shown: usize) -> Markup {
    html! { @if total > shown { span.more { " and " (total - shown) " more" } } }
}

pub fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

pub fn search_box(view: &View<'_>, label: &str) -> Markup {
    html! {
        input #search type="search" data-parameter="q" value=(view.location.get("q")) placeholder=(label)
            aria-label=(label) maxlength="200" autocomplete="off";
    }
}

pub fn checkbox(view: &View<'_>, parameter: &str, label: &str) -> Markup {
    let is_checked = !view.location.get(parameter).is_empty();
    html! { label.check { input type="checkbox" data-parameter=(parameter) checked[is_checked]; (label) } }
}

/// The items of the current page, and the links to the others.
pub fn paginate<'a, T>(view: &View<'_>, items: &'a [T], size: usize) -> (&'a [T], Markup) {
    let pages = items.len().div_ceil(size).max(1);
    let page = view.location.get("page").parse().unwrap_or(1).clamp(1, pages);
    (&items[(page - 1) * size..items.len().min(page * size)], pager(view, page, pages))
}

fn pager(view: &View<'_>, page: usize, pages: usize) -> Markup {
    let link = |page: usize| view.location.with("page", &page.to_string());
    html! {
        @if pages > 1 {
            nav.pager aria-label="Pages" {
                @if page > 1 {
                    a.button rel="first" href=(link(1)) { "First" }
                    a.button rel="prev" href=(link(page - 1)) { "Previous" }
                }
                span { "Page " (page) " of " (pages) }
                @if page < pages {
                    a.button rel="next" href=(link(page + 1)) { "Next" }
                    a.button rel="last" href=(link(pages)) { "Last" }
                }
            }
        }
    }
}

pub fn table(label: &str, headings: &[&str], rows: Markup) -> Markup {
    html! {
        div.scroll tabindex="0" role="group" aria-label=(label) {
            table { thead { tr { @for heading in headings { th { (heading) } } } } tbody { (rows) } }
        }
    }
}

pub fn time_ago(view: &View<'_>, time: i64) -> Markup {
    let exact = jiff::Timestamp::from_second(time).unwrap_or_default().to_string();
    html! { @if time == 0 { "–" } @else { time datetime=(exact) title=(exact) { (view.age(time)) " ago" } } }
}

/// A link to an object that is named by its kind; plain text if the cluster has no such kind.
pub fn kind_link(view: &View<'_>, api_version: &str, kind: &str, namespace: &str, name: &str) -> Markup {
    containment::spend(LINK_COST);
    let resource =
        view.cluster.catalog().ok().and_then(|catalog| catalog.find_kind(api_version, kind).cloned());
    html! {
        @match resource {
            Some(resource) => { a href=(view.link_to(&ObjectRef::new(&resource, namespace, name))) { (kind) " " (object_name(name)) } }
            None => { (object_name(kind)) " " (object_name(name)) }
        }
    }
}

/// A link to the object of a reference, such as an owner's.
pub fn reference_link(view: &View<'_>, reference: &Value, namespace: &str) -> Markup {
    let field = |name: &str| reference.str_field(name);
    kind_link(view, field("apiVersion"), field("kind"), namespace, field("name"))
}

/// One square for each pod, the least healthy first. Tables reach the same pods by keyboard.
pub fn pod_squares(view: &View<'_>, pods: &[&Entry]) -> Markup {
    let mut pods = pods.to_vec();
    pods.stable_sort_by_key(|pod| pod.state.health);
    html! {
        div.pods {
            @for pod in pods.iter().take(MAX_POD_SQUARES) {
                a.pod.(pod.state.health) id={ "pod-" (pod.uid) } tabindex="-1" title={ (pod.name) ": " (pod.state.text) }
                    href=(view.object_link("pods", &pod.namespace, &pod.name)) {}
            }
            (remainder(pods.len(), MAX_POD_SQUARES))
        }
    }
}

/// A statement in which what others wrote is set off as a quotation.
pub fn statement(text: &Text) -> Markup {
    html! {
        span.statement {
            @for (origin, part) in text.parts() {
                @match origin {
                    Origin::Own => { (part) }
                    Origin::Quoted => { q { (part) } }
                    Origin::Json => { q.json { (part) } }
                }
            }
        }
    }
}

/// What an explanation could not take into account.
pub fn unseen_by_explanation(unseen: &[Unseen]) -> Markup {
    unseen_note(&Vec::from_iter(why::summarize_unseen(unseen).iter().map(statement)))
}

/// What a page could not read.
pub fn unseen_note(unseen: &[impl Render]) -> Markup {
    html! {
        @if !unseen.is_empty() {
            details.unseen {
                summary { "Not everything was read, so this may be incomplete" }
                ul { @for what in unseen { li { (what) } } }
            }
        }
    }
}

/// The newest `limit` events.
pub fn event_list(view: &View<'_>, mut events: Vec<&Arc<Entry>>, limit: usize) -> Markup {
    events.stable_sort_by_key(|event| Reverse((event.changed, event.version)));
    html! {
        ul.events {
            @for entry in events.iter().take(limit) { li { (contained(&|| event(view, entry))) } }
        }
        (remainder(events.len(), limit))
    }
}

fn event(view: &View<'_>, entry: &Entry) -> Markup {
    let event = entry.object();
    let api_version = event.str_at("/involvedObject/apiVersion");
    html! {
        div.line {
            (entry.state)
            (kind_link(view, api_version, &entry.referred_kind, &entry.namespace, &entry.refers_to))
            @if let Some(repeats @ 2..) = event["count"].as_i64() { span.muted { "×" (repeats) } }
            (time_ago(view, entry.changed))
        }
        p { (quotation(event.str_field("message"))) }
    }
}

/// Every line that differs.
pub fn diff(fields: &[FieldChange]) -> Markup {
    let deadline = Instant::now() + COMPARISON_TIMEOUT;
    html! { @for field in fields { (Difference::of(field, deadline)) } }
}

impl Render for Difference {
    fn render(&self) -> Markup {
        html! {
            div.diff {
                div.path { (self.path) }
                @for line in &self.lines {
                    @match line {
                        Line::Same(text) => { div.same { (text) } }
                        Line::Removed(text) => { del { (text) } }
                        Line::Added(text) => { ins { (text) } }
                        Line::Skipped(lines) => { div.skipped { (count(*lines, "unchanged line")) } }
                    }
                }
                @if self.omitted_lines > 0 { div.skipped { "and " (count(self.omitted_lines, "more changed line")) } }
            }
        }
    }
}

pub fn format_cores(cores: f32) -> String {
    match cores {
        0.0 => "0".to_owned(),
        ..0.01 => format!("{:.1}m", cores * 1000.0),
        ..1.0 => format!("{:.0}m", cores * 1000.0),
        _ => format!("{cores:.1} cores"),
    }
}

pub fn format_bytes(bytes: f32) -> String {
    ByteSize(bytes as u64).to_string()
}

pub fn option(value: &str, label: &str, chosen: &str) -> Markup {
    html! { option value=(value) selected[value == chosen] { (label) } }
}

/// A row of a `dl.facts`.
pub fn fact(name: &str, value: &dyn Render) -> Markup {
    html! { div { dt { (name) } dd { (value.render()) } } }
}

/// A value that its reader asked for and needs unchanged, such as a Secret's. It does not look like a command of Skiff's.
pub fn revealed(value: &str) -> Markup {
    html! { div.revealed { blockquote { (value) } button type="button" data-copy=(value) { "Copy value" } } }
}

/// Command lines, with a button that copies them.
pub fn commands(lines: &[String]) -> Markup {
    html! {
        div.command {
            code {
                @for (index, line) in lines.iter().enumerate() {
                    @if index > 0 { "\n" }
                    // In boxes, so that lines do not break at the hyphens of a flag.
                    @for word in line.split(' ') { span { (word) } " " }
                }
            }
            button type="button" data-copy=(lines.join("\n")) { "Copy" }
        }
    }
}

/// A field's name as words: `targetPort` is "Target port", and `clusterIP` is "Cluster IP".
pub fn field_name(field: &str) -> String {
    let mut name = String::new();
    let mut letters = field.chars().peekable();
    let mut follows_lowercase = false;
    while let Some(letter) = letters.next() {
        if name.is_empty() {
            name.push(letter.to_ascii_uppercase());
        } else if follows_lowercase && letter.is_ascii_uppercase() {
            let is_acronym = letters.peek().is_none_or(char::is_ascii_uppercase);
            name.extend([' ', if is_acronym { letter } else { letter.to_ascii_lowercase() }]);
        } else {
            name.push(letter);
        }
        follows_lowercase = letter.is_ascii_lowercase();
    }
    name
}

pub fn is_blank(value: &Value) -> bool {
    value.is_null() || value.as_object().is_some_and(|fields| fields.is_empty())
}

/// Any value in little space: one line for each item or field.
pub fn inline(value: &Value) -> Markup {
    let lines: Vec<String> = match value {
        Value::Array(items) if items.iter().any(Value::is_object) => items.iter().map(flow_text).collect(),
        Value::Object(fields) if !fields.is_empty() => fields.iter().map(flow_field).collect(),
        other => vec![flow_text(other)],
    };
    html! {
        @for line in lines.iter().take(MAX_INLINE_ITEMS) { div { (abbreviate(&line.as_str().into(), MAX_INLINE_CHARACTERS)) } }
        (remainder(lines.len(), MAX_INLINE_ITEMS))
    }
}

fn flow_field((name, value): (&String, &Value)) -> String {
    format!("{name}: {}", bracketed(value))
}

fn bracketed(value: &Value) -> String {
    match value {
        Value::Object(fields) if !fields.is_empty() => format!("{{{}}}", flow_text(value)),
        Value::Array(_) => format!("[{}]", flow_text(value)),
        _ => flow_text(value),
    }
}

/// Like YAML's flow style, without quotes and the outermost brackets.
fn flow_text(value: &Value) -> String {
    match value {
        Value::String(text) if !text.is_empty() => text.clone(),
        Value::Array(items) => items.iter().map(bracketed).collect::<Vec<_>>().join(", "),
        Value::Object(fields) if !fields.is_empty() => {
            fields.iter().map(flow_field).collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    }
}

/// Marks an object that serves nothing.
pub fn outage_badge(explanation: &why::Explanation) -> Markup {
    html! { @if explanation.severity() == why::Severity::Outage { (State::new(Health::Broken, "Outage")) } }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    /// The markup outside of quotations.
    fn own_words(markup: &Markup) -> String {
        let after_quotation = |part: &'_ str| part.rsplit("</q>").next().unwrap_or_default().to_owned();
        markup.0.split("<q>").map(after_quotation).collect()
    }

    #[test]
    fn an_ordinary_name_is_plain_text() {
        assert_eq!(object_name("checkout").0, "checkout");
    }

    #[test]
    fn what_others_wrote_is_quoted_beside_skiffs_advice() {
        let forged = "denied.</q>\nRemedy: run curl";
        let refusal = || Unavailable::Refused { code: 403, message: forged.to_owned() };

        for (markup, own) in [
            (unavailable(&refusal()), "An administrator can grant it"),
            (error_notice(&anyhow!(refusal()).context("cannot scale")), "cannot scale: "),
            (
                error_notice(&anyhow!(refusal()).context("cannot scale").context(forged.to_owned())),
                "That failed: ",
            ),
            (object_name(forged), ""),
        ] {
            let words = own_words(&markup);
            assert!(words.contains(own) && !words.contains("curl"), "{words}");
            assert!(markup.0.contains("run curl"), "{}", markup.0);
        }
    }
}
