//! What a container's log shows, and what in its spec or its surroundings leads to that.

use crate::connections::dependencies::{self, Symptom};
use crate::explanation::Cause;
use crate::general::log_lines::{self, Level, mentions};
use crate::general::logs::{Failure, Log, Message, Part};
use crate::general::subject::ContainerSubject;
use crate::pods::{file_errors, hints, variables};

/// Words with which a program says that it goes on despite an error.
const HANDLED: [&str; 9] = [
    "using default",
    "defaulting",
    "falling back",
    "fallback",
    "disabled",
    "skipping",
    "ignoring",
    "continuing",
    "optional",
];

/// The key line of a failing container's log, and its causes.
pub fn causes_from_log(container: &ContainerSubject<'_>, log: &Log) -> Vec<Cause> {
    let mut causes = Vec::from_iter(log.key_message().map(Message::quote));
    if let Some(hint) = log.key_message().and_then(|message| hint(container, message, false)) {
        causes.push(hint);
        return causes;
    }

    for message in log.neighbours() {
        if let Some(hint) = hint(container, message, false) {
            causes.extend([message.quote(), hint]);
            return causes;
        }
    }

    if !log.connection_errors().is_empty() {
        causes.extend(dependencies::failures(container, log, Symptom::FailedConnection));
    } else {
        // An error of its own makes it unlikely that an unknown host is the cause.
        let symptom = if log.has_error() { Symptom::None } else { Symptom::Unexplained };
        causes.extend(causes_in_spec(container, log, symptom));
    }
    causes
}

/// The failures of a container that Kubernetes takes for healthy. An error in its log counts only if it names a path, an
/// address or a variable that the spec accounts for.
pub fn hidden_failures(container: &ContainerSubject<'_>) -> Vec<Cause> {
    let log = Log::read(container, Part::Recent);
    let Some(message) = log.key_message().filter(|_| log.ends_with_error()) else {
        return causes_in_spec(container, &log, Symptom::None);
    };

    let is_handled = message.level() < Level::Error || mentions(&message.text(), &HANDLED);
    let because = match hint(container, message, true) {
        Some(hint) if !is_handled => vec![hint],
        _ if !log.connection_errors().is_empty() => {
            dependencies::failures(container, &log, Symptom::LoggedConnection)
        }
        // These do not follow from the error, so they stand beside it.
        _ => return [vec![message.quote().note()], causes_in_spec(container, &log, Symptom::None)].concat(),
    };

    let quote = message.quote();
    vec![if because.is_empty() { quote.note() } else { Cause::summary(quote.what, because) }]
}

fn hint(container: &ContainerSubject<'_>, message: &Message, needs_match: bool) -> Option<Cause> {
    let is_about_request = log_lines::is_about_request(message.key_line());
    hints::explain(
        container,
        Failure { text: &message.text(), frame: &message.frame, needs_match, is_about_request },
    )
}

/// Mistakes that the application need not report.
fn causes_in_spec(container: &ContainerSubject<'_>, log: &Log, symptom: Symptom) -> Vec<Cause> {
    let mut causes = dependencies::failures(container, log, symptom);
    causes.extend(file_errors::misspelled_sub_path(container));
    causes.extend(variables::forward_reference(container));
    causes
}
