//! Tests of the decisions about a volume, and of the stored formats.

use pod_rules::volume_record::Place;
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
    repository_full: Option<Timestamp>,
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
            repository_full: None,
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
            check_schedule: Some(&Schedule::parse("0 5 * * *").unwrap()),
            is_listed: true,
            repository_full: self.repository_full,
            now: time(now),
        })
    }

    fn task_at(&self, now: &str) -> Option<Task> {
        self.at(now, |view| view.next_task(Chores { clean: true, list: false, maintain: true }))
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
    case.record.backup_failure = None;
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
fn only_an_operation_that_has_stopped_no_pod_is_resumed_and_not_for_ever() {
    let task = |operation: Value| {
        let mut case = Case::new();
        case.record.operation = Some(from_value(operation).unwrap());
        case.task_at("05T13:00")
    };
    let restore = json!({"id": "o", "request": "r", "action": "Restore", "resumption": {"cluster": "c"}});
    assert_eq!(
        task(restore.clone()),
        Some(Task::Resume { request: "r".to_owned(), action: Action::Restore })
    );

    for (field, value) in [
        ("suspendedAffinity", json!({})),
        ("resumption", json!({"cluster": "c", "count": MAX_RESUMPTIONS})),
        ("resumption", Value::Null),
    ] {
        let mut operation = restore.clone();
        operation[field] = value;
        assert_eq!(task(operation), Some(Task::Undo), "{field}");
    }
}

#[test]
fn backups_are_maintained_although_new_ones_fail_and_soon_after_the_repository_was_full() {
    let mut case = Case::new();
    case.annotate(BACKUP, "false");
    assert_eq!(case.task_at("09T00:00"), None);

    case.record.backup_failure = Some(Failure { time: time("06T03:01"), message: String::new() });
    assert_eq!(case.task_at("06T04:59"), None);
    assert_eq!(case.task_at("06T05:00"), Some(Task::Maintain));

    case.record.health.maintained = Some(time("06T05:00"));
    assert_eq!(case.task_at("06T06:00"), None);
    case.repository_full = Some(time("06T05:30"));
    assert_eq!([case.task_at("06T05:59"), case.task_at("06T06:00")], [None, Some(Task::Maintain)]);
}

#[test]
fn a_damaged_latest_backup_is_replaced_at_once() {
    let mut case = Case::new();
    case.record.backed_up = Some(time("06T03:00"));
    case.record.health.maintained = Some(time("06T05:00"));
    case.record.health.damage = Some(Failure { time: time("06T05:00"), message: String::new() });
    case.record.backups = vec![from_value(json!({"id": "a", "time": time("06T03:00"), "bytes": 1})).unwrap()];
    assert_eq!(case.task_at("06T05:01"), None);

    case.record.backups[0].is_damaged = true;
    assert_eq!(case.task_at("06T05:01"), Some(Task::ScheduledBackup));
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
        r#""action": "Undelete""#,
        r#""action": "Backup", "to": "b""#,
    ] {
        assert!(Request::decode(&format!(r#"{{"id": "r", {fields}}}"#)).is_err(), "{fields}");
    }
}

#[test]
fn only_a_backup_of_this_volume_since_the_last_scheduled_time_satisfies_the_schedule() {
    let schedule = ::backup::parse_schedule("0 3 * * *").expect("a schedule");
    let satisfies = |time: &str, is_of_earlier_volume| {
        let backup = Backup {
            id: String::new(),
            time: time.parse().expect("a time"),
            bytes: 0,
            is_of_earlier_volume,
            is_damaged: false,
        };
        satisfies_schedule(&backup, &schedule, "2026-01-02T04:00:00Z".parse().expect("a time"))
    };

    assert!(satisfies("2026-01-02T03:00:00Z", false));
    assert!(!satisfies("2026-01-02T03:00:00Z", true));
    assert!(!satisfies("2026-01-02T02:59:59Z", false));
    assert!(!satisfies("2026-01-03T03:00:00Z", false), "a node's clock was ahead");
}
