//! Tests of the order and the retention of backups.

use super::*;

fn entry(id: &str, number: u64, time: &str) -> Entry {
    let time = format!("{time}:00Z").parse().unwrap();
    Entry { id: id.to_owned(), volume: "pvc-1".to_owned(), number, time, ..Entry::default() }
}

fn ids(catalog: &Catalog) -> Vec<&str> {
    catalog.backups.iter().map(|entry| entry.id.as_str()).collect()
}

#[test]
fn format_1_is_read_and_written() {
    let fixture = include_str!("../../../../../testing/e2e/fixtures/volumes/skiff-backups.json").trim();
    let catalog = Catalog::decode(fixture.as_bytes()).unwrap().unwrap();

    assert_eq!(serde_json::to_string(&catalog).unwrap(), fixture);
    assert_eq!(catalog.newest_sound().unwrap().short_id(), "4f1c22aa");
    assert_eq!(catalog.next_number(), 3);

    assert_eq!(Catalog::decode(&fixture.as_bytes()[..40]).unwrap(), None);
    assert!(Catalog::decode(br#"{"version": 2}"#).is_err());
}

#[test]
fn a_lost_catalog_gets_its_order_from_the_numbers_and_not_from_a_clock() {
    let mut catalog = Catalog::default();
    for found in [
        entry("third", 3, "2027-01-02T00:00"),
        entry("second", 2, "2040-01-01T00:00"),
        entry("of 0.5", 0, "2026-12-01T00:00"),
        entry("first", 1, "2027-01-01T00:00"),
    ] {
        let tags: Vec<String> = found.identity_tags().split(',').map(str::to_owned).collect();
        catalog.adopt(Entry::from_tags(found.id, found.time, &tags));
    }

    assert_eq!(ids(&catalog), ["of 0.5", "first", "second", "third"]);
}

#[test]
fn the_retention_keeps_the_last_backup_of_each_period() {
    let mut catalog = Catalog::default();
    for (id, time) in [
        ("november", "2026-11-30T03:00"),
        ("earlier", "2026-12-01T03:00"),
        ("december", "2026-12-31T03:00"),
        ("sunday", "2027-01-03T03:00"),
        ("morning", "2027-01-04T03:00"),
        ("noon", "2027-01-04T12:00"),
    ] {
        catalog.backups.push(entry(id, 0, time));
    }

    for (retention, expected) in [
        (&[("last", 2)][..], &["sunday", "december", "earlier", "november"][..]),
        (&[("daily", 2)], &["morning", "december", "earlier", "november"]),
        (&[("weekly", 3)], &["morning", "december", "november"]),
        (&[("last", 2), ("monthly", 9)], &["sunday", "earlier"]),
    ] {
        assert_eq!(catalog.expired("pvc-1", retention), expected, "{retention:?}");
    }
    assert!(catalog.expired("pvc-2", &[("last", 1)]).is_empty());
}

#[test]
fn a_damaged_backup_pushes_out_no_sound_one_and_stays_until_it_has_a_successor() {
    let noticed = entry("", 0, "2027-01-05T00:00").time;
    let backups = vec![
        entry("sound", 1, "2027-01-01T03:00"),
        Entry { damaged_since: Some(noticed), ..entry("damaged", 2, "2027-01-02T03:00") },
    ];
    let mut catalog = Catalog { backups, ..Catalog::default() };
    assert!(catalog.expired("pvc-1", &[("last", 1)]).is_empty());
    assert!(catalog.superseded(noticed).is_empty());

    catalog
        .backups
        .push(Entry { volume: "pvc-2".to_owned(), ..entry("of another volume", 3, "2027-01-06T03:00") });
    assert!(catalog.superseded(noticed).is_empty());

    catalog.backups.push(entry("successor", 4, "2027-01-07T03:00"));
    assert_eq!(catalog.superseded(noticed), ["damaged"]);
    assert!(catalog.superseded(noticed - DAMAGE_PERIOD).is_empty());
}

#[test]
fn a_latest_backup_that_disappears_is_damage_until_it_has_a_successor() {
    let backups = vec![entry("first", 1, "2027-01-01T03:00"), entry("second", 2, "2027-01-02T03:00")];
    let mut catalog = Catalog { backups, ..Catalog::default() };
    let noticed = entry("", 0, "2027-01-05T00:00").time;

    for now in [noticed, noticed + DAMAGE_PERIOD] {
        let missing = catalog.retain_present(&["first"].into()).unwrap();
        catalog.note_loss(missing, "shop_1/db", now);
        assert_eq!(ids(&catalog), ["first", "second"]);
        assert_eq!(catalog.newest_sound().unwrap().id, "first");
        assert_eq!(catalog.damage.as_ref().unwrap().time, noticed);
    }
    assert_eq!(catalog.superseded(noticed), ["second"]);

    let missing = catalog.retain_present(&["first", "third"].into()).unwrap();
    catalog.adopt(entry("third", 3, "2027-01-06T03:00"));
    catalog.note_loss(missing, "shop_1/db", noticed);
    assert_eq!(ids(&catalog), ["first", "third"]);

    let missing = catalog.retain_present(&["first", "tagged"].into()).unwrap();
    catalog.adopt(entry("tagged", 3, "2027-01-06T03:00"));
    catalog.note_loss(missing, "shop_1/db", noticed);
    assert_eq!(ids(&catalog), ["first", "tagged"]);
}

#[test]
fn a_backup_with_a_hidden_snapshot_is_damaged_at_once_and_can_be_given_up() {
    let backups = vec![entry("first", 1, "2027-01-01T03:00"), entry("second", 2, "2027-01-02T03:00")];
    let mut catalog = Catalog { backups, ..Catalog::default() };

    catalog
        .hide("snapshots/second".to_owned(), Failure { time: Timestamp::UNIX_EPOCH, message: String::new() });
    assert!(catalog.expired("pvc-1", &[("last", 1)]).is_empty());
    assert_eq!(catalog.retain_present(&["first"].into()), None);
}

#[test]
fn no_file_outside_the_directory_is_hidden() {
    let catalog = Catalog::decode(br#"{"hidden": ["../other/config", "index/1"]}"#).unwrap().unwrap();
    assert_eq!(Vec::from_iter(catalog.hidden), ["index/1"]);
}
