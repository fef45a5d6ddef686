//! The forms in which receivers take a message. Pure.

use api_machinery::clock::rfc3339;
use bytes::Bytes;
use clap::ValueEnum;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Uri};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::incidents::{Incident, Severity, Status};

/// Alertmanager resolves an alert that is not repeated. A site that has gone dark must not look repaired before somebody has seen it.
const ALERT_LIFETIME: SignedDuration = SignedDuration::from_hours(24);
/// Longer than Alertmanager's default wait for a group, so that it is passed on.
const TEST_LIFETIME: SignedDuration = SignedDuration::from_mins(5);
/// The lines of a problem that the message about its end repeats.
const REPEATED_LINES: usize = 4;
/// ntfy refuses a long title.
const MAX_TITLE_BYTES: usize = 250;

/// What a webhook expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Skiff's own JSON
    Json,
    /// An incoming webhook of Slack
    Slack,
    /// A topic of ntfy
    Ntfy,
    /// The path /api/v2/alerts of Alertmanager
    Alertmanager,
}

/// One statement about an incident.
pub struct Message<'a> {
    pub incident: &'a Incident,
    pub status: Status,
    /// How many messages before it were never sent.
    pub dropped: usize,
}

impl Message<'_> {
    fn title(&self) -> String {
        let Incident { cluster, cause, .. } = self.incident;
        let heading = match self.status {
            Status::Firing(Severity::Problem) => "Problem",
            Status::Firing(Severity::Outage) => "Outage",
            Status::Resolved => "Resolved",
            Status::Test => "Test",
        };
        let topic =
            if cause.topic.is_empty() { String::new() } else { format!(" ({})", cause.topic.escape_debug()) };

        let mut title = format!("[{cluster}] {heading}: {}{topic}", cause.object);
        title.truncate(title.floor_char_boundary(MAX_TITLE_BYTES));
        title
    }

    fn text(&self) -> String {
        let Incident { text, since, until, .. } = self.incident;
        let mut text = match (self.status, until) {
            (Status::Resolved, Some(until)) => {
                // Its remedies would now mislead.
                let statements = text.lines().filter(|line| !line.trim_start().starts_with("->"));
                let start = Vec::from_iter(statements.take(REPEATED_LINES)).join("\n");
                format!("This lasted from {} to {}:\n{start}", rfc3339(*since), rfc3339(*until))
            }
            (Status::Test, _) => text.clone(),
            _ => format!("{}\nSince {}.", text.trim_end(), rfc3339(*since)),
        };

        if self.dropped > 0 {
            text += &format!(
                "\n{} earlier problems began and ended while no message could be sent.",
                self.dropped
            );
        }
        text
    }

    fn to_json(&self) -> Value {
        let Incident { id, cluster, cause, affected, since, until, .. } = self.incident;
        let (status, severity) = match self.status {
            Status::Firing(severity) => ("firing", severity),
            Status::Resolved => ("resolved", self.incident.severity),
            Status::Test => ("test", self.incident.severity),
        };
        json!({
            "version": 1, "id": id, "status": status, "severity": severity, "cluster": cluster, "title": self.title(),
            "message": self.text(), "cause": cause.object, "topic": cause.topic, "affected": affected, "since": rfc3339(*since),
            "until": if self.status == Status::Resolved { until.map(rfc3339) } else { None },
        })
    }

    /// Slack reads `<…>` as a mention or a link even without formatting, and would fetch the URLs in a log to preview them.
    fn to_slack(&self) -> Value {
        let text = format!("{}\n{}", self.title(), self.text());
        let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        json!({"text": escaped, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false})
    }

    /// An alert is identified by its labels, so a problem that has become an outage is two, which end together.
    fn to_alerts(&self, now: Timestamp) -> Value {
        let Incident { cluster, cause, since, until, first_severity, severity, .. } = self.incident;
        let (name, end, mut severities) = match self.status {
            Status::Firing(severity) => ("SkiffProblem", now + ALERT_LIFETIME, vec![severity]),
            Status::Resolved => {
                ("SkiffProblem", until.unwrap_or(now).max(*since), vec![*first_severity, *severity])
            }
            Status::Test => ("SkiffTest", now + TEST_LIFETIME, vec![*severity]),
        };
        severities.dedup();

        let alert = |severity| {
            let severity = if severity == Severity::Outage { "critical" } else { "warning" };
            json!({
                "labels": {
                    "alertname": name, "cluster": cluster, "severity": severity, "kind": cause.object.kind,
                    "namespace": cause.object.namespace, "name": cause.object.name, "topic": cause.topic,
                },
                "annotations": {"summary": self.title(), "description": self.text()},
                "startsAt": rfc3339((*since).min(end)), "endsAt": rfc3339(end),
            })
        };
        severities.into_iter().map(alert).collect()
    }

    fn to_ntfy(&self) -> Result<Request<Bytes>, http::Error> {
        let (priority, tag) = match self.status {
            Status::Firing(Severity::Outage) => ("high", "rotating_light"),
            Status::Firing(Severity::Problem) => ("default", "warning"),
            Status::Resolved => ("low", "white_check_mark"),
            Status::Test => ("default", "wave"),
        };
        Request::post("/")
            .header(CONTENT_TYPE, "text/plain; charset=utf-8")
            .header("Title", HeaderValue::from_bytes(self.title().as_bytes())?)
            .header("Priority", priority)
            .header("Tags", tag)
            .body(self.text().into())
    }
}

impl Format {
    pub fn of(url: &Uri) -> Format {
        let host = url.host().unwrap_or_default().to_ascii_lowercase();
        if url.path().ends_with("/api/v2/alerts") {
            Format::Alertmanager
        } else if host == "hooks.slack.com" || host == "hooks.slack-gov.com" {
            Format::Slack
        } else if host.starts_with("ntfy.") {
            Format::Ntfy
        } else {
            Format::Json
        }
    }

    /// Whether the receiver forgets a problem that is not repeated, and itself keeps people from seeing it twice.
    pub fn needs_repetition(self) -> bool {
        self == Format::Alertmanager
    }

    /// The request, without its URL.
    pub fn encode(self, message: &Message<'_>, now: Timestamp) -> Result<Request<Bytes>, http::Error> {
        let body = match self {
            Format::Json => message.to_json(),
            Format::Slack => message.to_slack(),
            Format::Alertmanager => message.to_alerts(now),
            Format::Ntfy => return message.to_ntfy(),
        };
        Request::post("/").header(CONTENT_TYPE, "application/json").body(body.to_string().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incidents::tests::incident;

    fn body(format: Format, incident: &Incident, status: Status) -> Value {
        let request =
            format.encode(&Message { incident, status, dropped: 0 }, incident.since).expect("a request");
        serde_json::from_slice(request.body()).expect("JSON")
    }

    #[test]
    fn a_log_cannot_mention_or_link_in_slack() {
        let incident = Incident { text: "“<!channel> <https://a|b> &amp;”".to_owned(), ..incident("a") };
        let message = body(Format::Slack, &incident, Status::Firing(Severity::Problem));

        let text = message["text"].as_str().expect("a text");
        assert!(text.contains("“&lt;!channel&gt; &lt;https://a|b&gt; &amp;amp;”"), "{text}");
        assert_eq!(message["mrkdwn"], false);
    }

    #[test]
    fn any_name_fits_into_a_header_of_ntfy() {
        let incident = incident(&"é\r\nActions: x".repeat(100));
        let message = Message { incident: &incident, status: Status::Resolved, dropped: 0 };

        let request = Format::Ntfy.encode(&message, incident.since).expect("a request");
        assert!(request.headers()["Title"].len() <= MAX_TITLE_BYTES && request.headers().len() == 4);
    }

    #[test]
    fn both_alerts_of_a_problem_that_became_an_outage_end() {
        let mut incident = Incident { severity: Severity::Outage, ..incident("a") };
        incident.until = Some(incident.since);

        let alerts = body(Format::Alertmanager, &incident, Status::Resolved);
        assert_eq!([0, 1].map(|index| &alerts[index]["labels"]["severity"]), ["warning", "critical"]);
        assert_eq!(alerts[0]["endsAt"], rfc3339(incident.since));
    }
}
