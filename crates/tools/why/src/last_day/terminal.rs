//! Prints the records for a terminal, with a plot of one line each for memory and CPU.

use super::records::{Exit, LastDay, PodDay, Usage, clock_time};
use super::sample::Sample;
use crate::snapshot::format_bytes;
use crate::text::Text;

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const MAX_COLUMNS: i64 = 48;
const SAMPLE_SECONDS: i64 = 60;
/// In `skiff why`.
const MAX_BRIEF_EXITS: usize = 3;
/// Unless the history of a single pod is shown.
const MAX_BRIEF_LINES: usize = 5;

/// How much is printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    /// The newest failure of each kind.
    Failures,
    /// The same of all exits.
    LastExits,
    /// All exits.
    Exits,
    /// All exits, with all of their lines.
    Everything,
}

/// Empty if there is nothing to say.
pub(crate) fn format(day: &LastDay, detail: Detail) -> String {
    let is_brief = matches!(detail, Detail::Failures | Detail::LastExits);
    let mut shown: Vec<&Exit> = Vec::new();
    let mut omitted = 0;
    let mut lines = Vec::new();
    for mut pod in day.pods() {
        let has_exits = !pod.exits.is_empty();
        pod.exits.retain(|exit| exit.failed || detail != Detail::Failures);
        pod.exits.retain(|exit| {
            let is_surplus =
                shown.len() >= MAX_BRIEF_EXITS || shown.iter().any(|other| other.group == exit.group);
            if is_brief && is_surplus {
                omitted += 1;
                return false;
            }
            shown.push(*exit);
            true
        });

        let is_plotted = pod.usage.is_some() && !(has_exits && pod.pod.gone);
        if !pod.exits.is_empty() || is_plotted {
            lines.extend(format_pod(&pod, day.now, detail));
        }
    }

    if omitted > 0 {
        lines.push("`skiff history` shows more exits, and more of their logs.".to_owned());
    } else if day.truncated && !is_brief {
        lines.push("Older exits are left out. The history of a single pod may have more.".to_owned());
    }
    if !lines.is_empty() || day.may_lack_records() || detail != Detail::Failures {
        lines.extend(day.caveats().iter().map(|caveat| format!("Note: {}", caveat.line())));
    }

    if lines.is_empty() { String::new() } else { format!("The last day:\n  {}\n", lines.join("\n  ")) }
}

fn format_pod(pod: &PodDay<'_>, now: i64, detail: Detail) -> Vec<String> {
    let mut lines = vec![format!("{}:", pod.pod.label().line())];
    for exit in &pod.exits {
        lines.push(format!("  {}", exit.describe(pod.usage, now).line()));

        let log = exit.log_lines().unwrap_or_default();
        let skipped =
            if detail == Detail::Everything { 0 } else { log.len().saturating_sub(MAX_BRIEF_LINES) };
        lines.extend(log.into_iter().skip(skipped).map(|line| format!("    | {}", Text::from(line).line())));
    }
    lines.extend(pod.usage.map_or_default(format_usage));
    lines
}

fn format_usage(usage: &Usage) -> Vec<String> {
    let (Some(first), Some(last)) = (usage.samples.first(), usage.samples.last()) else { return Vec::new() };
    let (memory, most_memory) = plot(&usage.samples, |sample| sample.memory);
    let (cpu, most_cpu) = plot(&usage.samples, |sample| sample.cpu);

    let bytes = |amount: f64| format_bytes(amount as i64).line();
    let limit = usage.memory_limit().map_or_default(|limit| format!(" of {}", bytes(limit)));
    let hours = (last.time - first.time) / 3600;
    let length = if hours > 1 { format!(" ({hours} h)") } else { String::new() };
    vec![
        format!("  From {} to {} UTC{length}:", clock_time(first.time), clock_time(last.time)),
        format!("    Memory {memory} peak {}{limit}", bytes(most_memory)),
        format!("    CPU    {cpu} peak {:.0}m", most_cpu * 1000.0),
    ]
}

/// Bars from zero to the peak, and that peak. A column has the largest of its samples, and is blank without any.
fn plot(samples: &[Sample], amount: fn(&Sample) -> f64) -> (String, f64) {
    let start = samples.iter().map(|sample| sample.time).min().unwrap_or(0);
    let minute_of = |sample: &Sample| (sample.time - start + SAMPLE_SECONDS / 2) / SAMPLE_SECONDS;
    let minutes = samples.iter().map(minute_of).max().unwrap_or(0) + 1;
    let width = minutes.min(MAX_COLUMNS);

    let peak = samples.iter().map(amount).fold(0.0, f64::max);
    let mut columns = vec![' '; width as usize];
    for sample in samples {
        let level = (amount(sample) / peak.max(f64::MIN_POSITIVE) * (BARS.len() - 1) as f64).round() as usize;
        let column = &mut columns[(minute_of(sample) * width / minutes) as usize];
        *column = BARS[level].max(*column);
    }
    (String::from_iter(columns), peak)
}
