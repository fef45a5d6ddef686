//! Tests of the decisions about a volume, and of the stored formats.

use pod_rules::volume_record::RECORD;
use pod_rules::volume_status::Failure;
use serde_json::{Value, from_value, json};

use super::*;

fn time(text: &str) -> Timestamp {
    format!("2027-01-{text}:00Z").parse().unwrap()
}

struct Case {
    volume: Value,
    claim: Option<Value>,
    record: Record,
    /// By name, whether it is ready.
    nodes: Vec<(&'static str, bool)>,
}

impl Case {
    fn new() -> Case {
        let mut record = Record::default();
        record.has_searched = true;
        let annotations = json!({NODE: "a", volumes::PROVISIONED_BY: pod_rules::local_path::PROVISIONER});
        Case {
            volume: json!({
                "metadata": {"name": "pvc-1", "creationTimestamp": time("05T12:00"), "annotations": annotations},
                "spec": {"claimRef": {"uid": "1"}, "persistentVolumeReclaimPolicy": "Delete"},
            }),
            claim: Some(json!({
                "metadata": {"uid": "1", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                "spec": {"volumeName": "pvc-1"},
            })),
            record,
            nodes: vec![("a", true)],
        }
    }

    fn annotate(&mut self, key: &str, value: &str) {
        self.claim.as_mut().unwrap()["metadata"]["annotations"][key] = json!(value);
    }

    fn at<T>(&self, now: &str, read: impl FnOnce(&View<'_>) -> T) -> T {
        let node = |(name, is_ready): &(&str, bool)| {
            let conditions = json!([{"type": "Ready", "status": if *is_ready { "True" } else { "Unknown" }}]);
            Arc::new(
                from_value(json!({"metadata": {"name": name}, "status": {"conditions": conditions}}))
                    .unwrap(),
            )
        };
        read(&View {
            volume: &from_value(self.volume.clone()).unwrap(),
            record: &self.record,
            claim: self.claim.clone().map(|claim| from_value(claim).unwrap()).as_ref(),
            nodes: self.nodes.iter().map(node).collect(),
            schedule: Some(&Schedule::parse("0 3 * * *").unwrap()),
            now: time(now),
        })
    }

    fn task_at(&self, now: &str) -> Option<Task> {
        self.at(now, |view| view.next_task(true))
    }
}

fn leftover(node: &str, fate: Fate) -> Leftover {
    Leftover {
        place: Place { node: node.to_owned(), path: "/s/pvc-1_x".to_owned() },
        operation: "o".to_owned(),
        fate,
    }
}

#[test]
fn a_backup_follows_the_schedule_and_is_retried_after_a_failure() {
    let mut case = Case::new();
    assert_eq!(case.task_at("06T02:59"), None);
    assert_eq!(case.task_at("06T03:00"), Some(Task::ScheduledBackup));

    case.record.backup_failure = Some(Failure { time: time("06T03:01"), message: String::new() });
    assert_eq!(case.task_at("06T03:15"), None);
    assert_eq!(case.task_at("06T03:16"), Some(Task::ScheduledBackup));

    case.record.backed_up = Some(time("06T03:20"));
    assert_eq!(case.task_at("07T02:59"), None);

    case.record.backed_up = Some(time("30T03:00"));
    assert_eq!(case.task_at("07T02:59"), Some(Task::ScheduledBackup), "the clock was ahead");
}

#[test]
fn an_annotation_or_a_pod_as_its_owner_leaves_a_claim_out() {
    let mut case = Case::new();
    case.claim.as_mut().unwrap()["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "2"}]);
    assert_eq!(case.task_at("09T00:00"), None);

    case.annotate(BACKUP, "true");
    assert_eq!(case.task_at("09T00:00"), Some(Task::ScheduledBackup));

    let mut case = Case::new();
    case.annotate(BACKUP, "false");
    assert_eq!(case.task_at("09T00:00"), None);
}

#[test]
fn a_request_is_carried_out_once() {
    let mut case = Case::new();
    case.annotate(REQUEST, r#"{"id": "r", "action": "Restore"}"#);
    assert!(matches!(case.task_at("05T13:00"), Some(Task::Request(_))));

    case.record.outcome =
        Some(volume_status::Outcome { request: "r".to_owned(), succeeded: false, message: String::new() });
    assert_eq!(case.task_at("05T13:00"), None);
}

#[test]
fn a_restore_that_comes_back_with_a_snapshot_is_outdated() {
    let request = |action: &str| {
        Request::decode(&json!({"id": "r", "action": action, "time": time("05T12:00")}).to_string()).unwrap()
    };

    assert!(!is_outdated(&request("Restore"), time("05T12:01")));
    assert!(is_outdated(&request("Restore"), time("05T12:02")));
    assert!(!is_outdated(&request("Backup"), time("05T12:02")));
}

#[test]
fn a_leftover_waits_for_its_node_and_is_removed_with_the_volume() {
    let mut case = Case::new();
    case.nodes.push(("b", false));
    case.record.leftovers =
        vec![leftover("a", Fate::Keep), leftover("b", Fate::SetAside), leftover("gone", Fate::SetAside)];
    assert_eq!(case.task_at("05T13:00"), None);

    case.nodes[1].1 = true;
    assert_eq!(case.task_at("05T13:00"), Some(Task::Clean));

    case.claim = None;
    case.volume["metadata"]["deletionTimestamp"] = json!(time("05T13:00"));
    assert_eq!(
        case.at("05T13:00", |view| view.remaining_leftovers()),
        [leftover("a", Fate::Remove), leftover("b", Fate::Remove)]
    );

    case.volume["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain");
    assert_eq!(case.at("05T13:00", |view| view.remaining_leftovers()), [leftover("b", Fate::SetAside)]);
}

#[test]
fn an_interrupted_move_of_format_1_is_undone_and_only_its_incoming_directory_is_removed() {
    let volume: PersistentVolume =
        serde_json::from_str(include_str!("../../../../../testing/e2e/fixtures/volumes/moving-volume.json"))
            .unwrap();
    let record = Record::of(&volume).unwrap();
    assert_eq!(Some(record.encode().as_str()), annotation(&volume.metadata, RECORD));
    assert!(is_held(&volume));

    let current = crate::protocol::place_of(&volume).unwrap();
    let leftovers = leftovers_of(record.operation.as_ref().unwrap(), "pvc-1", &current);
    let found: Vec<_> = leftovers
        .iter()
        .map(|leftover| (leftover.place.node.as_str(), leftover.place.path.as_str(), &leftover.fate))
        .collect();
    assert_eq!(
        found,
        [
            ("b", "/storage/pvc-1_incoming-x7k2m9qd", &Fate::Remove),
            ("b", "/storage/pvc-1_replaced-x7k2m9qd", &Fate::SetAside),
            ("b", "/storage/pvc-1_shop_db", &Fate::SetAside),
        ]
    );

    assert_eq!(Case { record, ..Case::new() }.task_at("05T13:00"), Some(Task::Undo));
}

#[test]
fn the_annotations_of_a_claim_of_format_1_are_read() {
    let claim =
        serde_json::from_str(include_str!("../../../../../testing/e2e/fixtures/volumes/claim.json")).unwrap();
    let status = volume_status::status(&claim).unwrap();
    assert_eq!(
        Some(serde_json::to_string(&status).unwrap().as_str()),
        annotation(&claim.metadata, volume_status::STATUS)
    );

    let request = Request::decode(annotation(&claim.metadata, REQUEST).unwrap()).unwrap();
    assert_eq!((request.action, request.to.as_deref(), request.force), (Action::Restore, Some("b"), true));

    assert_eq!(max_pause(&claim).unwrap(), Duration::from_mins(2));
    assert_eq!(annotation(&claim.metadata, BACKUP), Some("false"));
}

#[test]
fn a_request_cannot_name_a_path_or_a_field_of_another_action() {
    for fields in [
        r#""action": "Restore", "from": "../other""#,
        r#""action": "Move""#,
        r#""action": "Backup", "to": "b""#,
    ] {
        assert!(Request::decode(&format!(r#"{{"id": "r", {fields}}}"#)).is_err(), "{fields}");
    }
}

#[test]
fn only_a_backup_of_this_volume_since_the_last_scheduled_time_satisfies_the_schedule() {
    let schedule = ::backup::parse_schedule("0 3 * * *").expect("a schedule");
    let satisfies = |time: &str, is_of_earlier_volume| {
        let backup =
            Backup { id: String::new(), time: time.parse().expect("a time"), bytes: 0, is_of_earlier_volume };
        satisfies_schedule(&backup, &schedule, "2026-01-02T04:00:00Z".parse().expect("a time"))
    };

    assert!(satisfies("2026-01-02T03:00:00Z", false));
    assert!(!satisfies("2026-01-02T03:00:00Z", true));
    assert!(!satisfies("2026-01-02T02:59:59Z", false));
    assert!(!satisfies("2026-01-03T03:00:00Z", false), "a node's clock was ahead");
}
