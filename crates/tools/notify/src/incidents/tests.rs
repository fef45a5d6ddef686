//! Which messages a problem's course leads to.

use super::*;

const DELAY: Duration = Duration::from_mins(2);
const STEP: Duration = Duration::from_secs(30);
const START: Timestamp = Timestamp::constant(1_800_000_000, 0);

fn cause(name: &str) -> RootCause {
    RootCause { object: ObjectName::new("Deployment", "shop", name), topic: String::new() }
}

pub fn incident(name: &str) -> Incident {
    let due = Due { severity: Severity::Problem, since: START };
    Incident::new(format!("id-{name}"), "office", cause(name), due, "it fails".to_owned())
}

fn deliver(incidents: &mut Incidents) -> Option<Status> {
    let (id, status) = incidents.next_message(0).map(|(incident, status)| (incident.id.clone(), status))?;
    incidents.mark_delivered(&id, status);
    Some(status)
}

/// Each character is 30 seconds: `p` a problem, `o` an outage, `.` neither, `?` unknown, and `r` a restart. The result has the
/// messages at their places: `P`, `O` and `E` for the end.
fn messages(timeline: &str) -> String {
    let mut incidents = Incidents::new(DELAY, Vec::new());
    let (mut at, mut now) = (Instant::now(), START);
    let mut sent = String::new();

    for step in timeline.chars() {
        (at, now) = (at + STEP, now + STEP);
        let observation = match step {
            'p' => Observation::Present { severity: Severity::Problem, at },
            'o' => Observation::Present { severity: Severity::Outage, at },
            '.' => Observation::Absent { at },
            _ => Observation::Unknown,
        };
        if step == 'r' {
            incidents = Incidents::new(DELAY, incidents.all().to_vec());
        }

        // The same examination is observed again after that of another namespace.
        for _ in 0..2 {
            if let Some(due) = incidents.observe(&cause("a"), observation, now) {
                incidents.report(Incident::new(now.to_string(), "office", cause("a"), due, String::new()));
            }
        }
        incidents.prune(now);
        sent.push(match deliver(&mut incidents) {
            Some(Status::Firing(Severity::Problem)) => 'P',
            Some(Status::Firing(Severity::Outage)) => 'O',
            Some(_) => 'E',
            None => ' ',
        });
    }
    sent.trim_end().to_owned()
}

#[test]
fn a_problem_is_sent_once_after_two_minutes_and_once_at_its_end() {
    assert_eq!(messages("pppp........"), "");
    assert_eq!(messages("pppppppp......."), "    P       E");
    assert_eq!(messages("pppppprpppppp..r......"), "    P               E");
}

#[test]
fn a_problem_that_becomes_an_outage_is_sent_once_more() {
    assert_eq!(messages("pppppoopppppoooooppppooooooo"), "    P           O");
}

#[test]
fn a_crash_loop_adds_up_and_a_blip_does_not() {
    assert_eq!(messages(&"ppp.".repeat(10)).replace(' ', ""), "P");
    assert_eq!(messages(&"pp....".repeat(10)), "");
}

#[test]
fn a_problem_that_cannot_be_seen_is_not_over() {
    assert_eq!(messages("ppppp..????????..pp"), "    P");
}

#[test]
fn flapping_is_damped() {
    let flapping = format!("{}{}", "p".repeat(10), ".".repeat(10)).repeat(50);
    assert_eq!(messages(&(flapping + &".".repeat(10))).replace(' ', ""), "PEPE");
}

#[test]
fn a_receiver_that_was_down_gets_open_problems_first_and_a_bounded_past() {
    let ended = |number: usize| Incident { until: Some(START), ..incident(&number.to_string()) };
    let mut stored = Vec::from_iter((0..MAX_ENDED + 5).map(ended));
    stored[0].delivered = Some(Status::Firing(Severity::Problem));
    stored.push(incident("open"));

    let mut incidents = Incidents::new(DELAY, stored);
    incidents.prune(START);
    assert_eq!(incidents.dropped, 5);
    assert_eq!(incidents.next_message(0).map(|(incident, _)| &*incident.id), Some("id-open"));

    let sent = Vec::from_iter(std::iter::from_fn(|| deliver(&mut incidents)));
    assert_eq!(sent[1..4], [Status::Resolved, Status::Firing(Severity::Problem), Status::Resolved]);
    assert_eq!(sent.len(), 2 * MAX_ENDED);
}

#[test]
fn a_rejected_message_does_not_hold_up_the_others() {
    let incidents = Incidents::new(DELAY, vec![incident("a"), incident("b")]);
    let turns = [0, 1, 2].map(|rejections| &*incidents.next_message(rejections).expect("a message").0.id);
    assert_eq!(turns, ["id-a", "id-b", "id-a"]);
}

#[test]
fn problems_leave_capacity_for_other_namespaces_outages_and_the_cluster() {
    let within = |namespace: &str| RootCause {
        object: ObjectName::new("Pod", namespace, "new"),
        topic: String::new(),
    };
    let with_open = |count| {
        Incidents::new(DELAY, Vec::from_iter((0..count).map(|number: usize| incident(&number.to_string()))))
    };

    let incidents = with_open(MAX_OPEN_IN_NAMESPACE);
    assert!(!incidents.has_capacity_for(&within("shop"), Severity::Problem));
    assert!(incidents.has_capacity_for(&within("shop"), Severity::Outage));
    assert!(incidents.has_capacity_for(&within("other"), Severity::Problem));

    let incidents = with_open(2 * MAX_OPEN);
    assert!(!incidents.has_capacity_for(&within("other"), Severity::Outage));
    assert!(incidents.has_capacity_for(&within(""), Severity::Problem));
    assert!(incidents.has_capacity_for(&cause("0"), Severity::Outage), "it is open already");
}
