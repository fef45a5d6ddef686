//! The nodes' records of an object's last day: plots of its usage, and its containers' exits with their last lines.

use maud::{Markup, html};
use why::Text;
use why::last_day::{self, Exit, LastDay, PodDay, Sample, Usage, clock_time};

use crate::cluster::discovery::ObjectRef;
use crate::cluster::lookups::{Freshness, Loaded};
use crate::view::View;
use crate::widgets::{self, contained, statement};

/// A longer pause between two samples is a gap in the plot.
const MAX_STEP_SECONDS: i64 = 150;

fn read(view: &View<'_>, target: &ObjectRef) -> Loaded<Option<LastDay>> {
    let client = view.cluster.session.client.clone();
    let path = target.path();
    // Each request reaches all nodes.
    let reading = async move { Ok(last_day::read(&client, &path).await?) };
    view.track(view.cluster.lookups.get(
        &format!("last day {}", target.path()),
        Freshness::seconds(30),
        reading,
    ))
}

pub fn tab(view: &View<'_>, target: &ObjectRef) -> Markup {
    match read(view, target).as_deref() {
        Ok(Some(day)) => html! {
            @if day.is_empty() {
                (widgets::empty("No records", "Nodes record each container that fails or is deleted, and sample usage once a minute."))
            }
            (records(view, day))
        },
        Ok(None) => widgets::empty("No records", "They need a server of Skiff 0.6 or later."),
        Err(problem) => widgets::unavailable(problem),
    }
}

/// What is left of an object that does not exist.
pub fn of_deleted(view: &View<'_>, target: &ObjectRef) -> Markup {
    match read(view, target).as_deref() {
        Ok(Some(day)) => records(view, day),
        Ok(None) => html! {},
        Err(problem) => widgets::unavailable(problem),
    }
}

fn records(view: &View<'_>, day: &LastDay) -> Markup {
    html! {
        div #last-day .stack {
            @for caveat in day.caveats() { p.notice { (statement(&caveat)) } }
            @for (position, pod) in day.pods().iter().enumerate() {
                (contained(&|| card(view, pod, day.now, position == 0)))
            }
            @if day.truncated { p.muted { "Older exits are left out. The page of a single pod may have more." } }
        }
    }
}

fn card(view: &View<'_>, day: &PodDay<'_>, now: i64, is_first: bool) -> Markup {
    let pod = day.pod;
    let label = statement(&pod.label());
    html! {
        section.card {
            h2 {
                @if pod.name.is_empty() { (label) } @else {
                    a href=(view.object_link("pods", &pod.namespace, &pod.name).with("tab", "last day")) { (label) }
                }
            }
            @if let Some(usage) = day.usage { (plots(usage, &day.exits)) }
            @for (position, exit) in day.exits.iter().enumerate() {
                div.exit {
                    @if exit.failed { span.state.broken { "Failed" } " " }
                    (statement(&exit.describe(day.usage, now)))
                    (log(exit, is_first && position == 0))
                }
            }
        }
    }
}

fn log(exit: &Exit, is_open: bool) -> Markup {
    html! {
        @match exit.log_lines() {
            None => {}
            Some(lines) if lines.is_empty() => { p.muted { "Its log was empty." } }
            Some(lines) => {
                details open[is_open] {
                    summary { "The end of its log" }
                    // The box sets the lines apart, as quotation marks do elsewhere.
                    pre tabindex="0" {
                        @for line in lines {
                            @for (_, part) in Text::from(line).parts() { (part) }
                            "\n"
                        }
                    }
                }
            }
        }
    }
}

/// What one plot shows.
struct Measure {
    title: &'static str,
    amount: fn(&Sample) -> f64,
    format: fn(f32) -> String,
    limit: Option<f64>,
}

fn plots(usage: &Usage, exits: &[&Exit]) -> Markup {
    let limit = usage.memory_limit();
    let memory =
        Measure { title: "Memory", amount: |sample| sample.memory, format: widgets::format_bytes, limit };
    let cpu =
        Measure { title: "CPU", amount: |sample| sample.cpu, format: widgets::format_cores, limit: None };
    let failures = Vec::from_iter(exits.iter().filter(|exit| exit.failed).map(|exit| exit.finished));
    html! { div.halves { @for measure in [memory, cpu] { div { (plot(&usage.samples, &measure, &failures)) } } } }
}

/// In a box of 100 by 100, with a vertical line at each failure.
fn plot(samples: &[Sample], measure: &Measure, failures: &[i64]) -> Markup {
    let (Some(first), Some(last)) = (samples.first(), samples.last()) else { return html! {} };
    let end = failures.iter().fold(last.time, |end, failure| end.max(*failure));
    let peak = samples.iter().map(measure.amount).fold(0.0, f64::max);
    // A distant limit would flatten the curve.
    let drawn_limit = measure.limit.filter(|limit| *limit <= 4.0 * peak);
    let top = drawn_limit.unwrap_or(0.0).max(peak).max(f64::MIN_POSITIVE);

    let x = |time: i64| {
        format!("{:.2}", 0.5 + 99.0 * (time - first.time) as f64 / (end - first.time).max(1) as f64)
    };
    let y = |amount: f64| format!("{:.1}", 99.0 - 92.0 * amount / top);
    let point = |sample: &Sample| format!("{},{} ", x(sample.time), y((measure.amount)(sample)));

    html! {
        div.line {
            strong { (measure.title) }
            span.muted.end {
                "peak " ((measure.format)(peak as f32))
                @if let Some(limit) = measure.limit { " of " ((measure.format)(limit as f32)) }
            }
        }
        svg.plot viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true" {
            @for run in samples.chunk_by(|earlier, later| later.time - earlier.time <= MAX_STEP_SECONDS) {
                // With its first point twice, a single sample is a dot.
                @let points = String::from_iter(run[..1].iter().chain(run).map(point));
                polygon points={ (x(run[0].time)) ",100 " (points) (x(run[run.len() - 1].time)) ",100" } {}
                polyline points=(points) {}
            }
            @if let Some(limit) = drawn_limit { line.limit x1="0" x2="100" y1=(y(limit)) y2=(y(limit)) {} }
            @for failure in failures.iter().filter(|failure| **failure >= first.time) {
                line x1=(x(*failure)) x2=(x(*failure)) y1="0" y2="100" {}
            }
        }
        div.axis { span { (clock_time(first.time)) " UTC" } span { (clock_time(end)) " UTC" } }
    }
}
