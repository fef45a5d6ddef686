//! `skiff user list`.

use std::collections::BTreeSet;

use anyhow::Result;
use api_machinery::clock::{Clock, rfc3339};
use api_machinery::terminal::{self, escape};
use clap::{Args, ValueEnum};
use jiff::Timestamp;
use pki::access::{AccessRecord, Certificate, Report, Standing, is_person};
use serde::Serialize;
use small_code::CollectBTree;

use super::bindings::{self, Binding};

/// The digits of a certificate's SHA-256 that the table shows.
const SHORT_DIGEST: usize = 12;

/// Flags of `skiff user list`.
#[derive(Args, Clone, Debug)]
pub struct ListFlags {
    /// Output format
    #[arg(long, short = 'o', value_enum, default_value_t)]
    output: Output,
}

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Output {
    /// A line for each certificate
    #[default]
    Table,
    /// An object for each person
    Json,
}

#[derive(Serialize)]
struct Person {
    name: String,
    roles: Vec<Role>,
    certificates: Vec<ListedCertificate>,
    /// When all earlier certificates were revoked.
    removed: Option<String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Role {
    /// `None` for the whole cluster.
    namespace: Option<String>,
    name: String,
    /// The group through which the person has it.
    group: Option<String>,
}

#[derive(Serialize)]
struct ListedCertificate {
    sha256: String,
    groups: Vec<String>,
    expires: String,
    state: &'static str,
}

pub(super) async fn list(client: &kube::Client, report: &Report, flags: &ListFlags) -> Result<()> {
    let all_bindings = bindings::list_all(client).await?;
    let bound =
        all_bindings.iter().flat_map(|binding| binding.subjects("User")).filter(|name| is_person(name));
    let names: BTreeSet<&str> = report.users.keys().map(String::as_str).chain(bound).collect_btree();

    let now = Clock::system().now().as_second();
    let mut people: Vec<Person> =
        names.into_iter().map(|name| describe(name, report, &all_bindings, now)).collect();
    people.retain(|person| !person.certificates.is_empty() || !person.roles.is_empty());

    match flags.output {
        Output::Table => print!("{}", format_people(&people)),
        Output::Json => println!("{}", terminal::json(&serde_json::to_value(&people)?)),
    }
    Ok(())
}

fn describe(name: &str, report: &Report, all_bindings: &[Binding], now: i64) -> Person {
    let unknown = AccessRecord::default();
    let record = report.users.get(name).unwrap_or(&unknown);
    let current = record.certificates.iter().filter(|certificate| certificate.not_after >= now);
    let groups: BTreeSet<&str> =
        current.flat_map(|certificate| &certificate.groups).map(String::as_str).collect_btree();

    let mut roles = BTreeSet::new();
    for binding in all_bindings {
        let role = |group: Option<&str>| Role {
            namespace: binding.namespace().map(str::to_owned),
            name: binding.role().to_owned(),
            group: group.map(str::to_owned),
        };
        if binding.names_user(name) {
            roles.insert(role(None));
        }
        for group in binding.subjects("Group").filter(|group| groups.contains(group)) {
            roles.insert(role(Some(group)));
        }
    }

    let describe_certificate = |certificate: &Certificate| ListedCertificate {
        sha256: certificate.sha256.clone(),
        groups: certificate.groups.clone(),
        expires: format_time(certificate.not_after),
        state: match record.standing(certificate, report.suspension) {
            _ if certificate.not_after < now => "expired",
            Standing::Valid => "valid",
            Standing::Revoked => "revoked",
            Standing::Suspended => "suspended",
        },
    };
    Person {
        name: name.to_owned(),
        roles: roles.into_iter().collect(),
        certificates: record.certificates.iter().map(describe_certificate).collect(),
        removed: record.removed.map(format_time),
    }
}

fn format_time(second: i64) -> String {
    rfc3339(Timestamp::from_second(second).unwrap_or(Timestamp::MAX))
}

fn format_people(people: &[Person]) -> String {
    let mut rows = Vec::new();
    let join =
        |values: &[String]| if values.is_empty() { "<none>".to_owned() } else { escape(&values.join(", ")) };

    for person in people {
        let name = escape(&person.name);
        let roles = join(&person.roles.iter().map(format_role).collect::<Vec<_>>());
        if person.certificates.is_empty() {
            let state = if person.removed.is_some() { "removed" } else { "-" };
            rows.push([&name, "<none>", state, "-", "-", &roles].map(str::to_owned));
        }
        for ListedCertificate { sha256, groups, expires, state } in &person.certificates {
            let digest = escape(&sha256.chars().take(SHORT_DIGEST).collect::<String>());
            rows.push([&name, &digest, *state, expires, &join(groups), &roles].map(str::to_owned));
        }
    }
    api_machinery::terminal::table(["NAME", "CERTIFICATE", "STATE", "EXPIRES", "GROUPS", "ROLES"], &rows)
}

fn format_role(role: &Role) -> String {
    let place = format!("{} in {}", role.name, role.namespace.as_deref().unwrap_or("all namespaces"));
    match &role.group {
        Some(group) => format!("{place} (as {group})"),
        None => place,
    }
}
