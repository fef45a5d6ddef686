//! `skiff certificate check`: the certificates in a data directory, and when they expire.

use std::path::Path;

use anyhow::{Context as _, Result};
use api_machinery::clock::rfc3339;
use data_dir::inspection::Inspection;
use data_dir::kinds::Role;
use host::files::damage::FileError;
use jiff::Timestamp;
use pki::rotation::{CertificateInfo, certificates};
use serde::Serialize;
use small_code::StableSort;

const DIRECTORIES: [&str; 4] = ["server/tls", "server/tls/etcd", "agent", "agent/pki"];
/// Every certificate is renewed before this part of its lifetime remains.
const WARNING_FRACTION: i32 = 12;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    file: String,
    subject: String,
    issuer: String,
    expires: String,
    days_left: i64,
    status: &'static str,
}

impl Row {
    pub fn is_usable(&self) -> bool {
        ["OK", "EXPIRES SOON"].contains(&self.status)
    }

    fn damaged(file: &str) -> Row {
        Row { file: file.to_owned(), status: "DAMAGED", ..Row::default() }
    }

    fn new(file: &str, der: &[u8], now: Timestamp) -> Row {
        let Some(info) = CertificateInfo::of(der) else { return Row::damaged(file) };

        let left = info.not_after.duration_since(now);
        let lifetime = info.not_after.duration_since(info.not_before);
        let status = if now < info.not_before {
            "NOT YET VALID"
        } else if left.is_negative() {
            "EXPIRED"
        } else if left < lifetime / WARNING_FRACTION {
            "EXPIRES SOON"
        } else {
            "OK"
        };

        let expires = rfc3339(info.not_after);
        let days_left = left.as_hours() / 24;
        Row { file: file.to_owned(), subject: info.subject, issuer: info.issuer, expires, days_left, status }
    }
}

/// A row for each leaf certificate, and for each CA of a bundle.
pub fn rows(data_dir: &Path, now: Timestamp) -> Result<Vec<Row>> {
    let server = Inspection::of_server(data_dir);
    let mut damaged = server.find();
    damaged.extend(Inspection { role: Role::Agent, ..server }.find());

    let mut rows = Vec::new();
    for directory in DIRECTORIES {
        for name in list_certificate_files(&data_dir.join(directory))? {
            let file = format!("{directory}/{name}");
            let path = data_dir.join(&file);
            let bytes = match host::files::damage::read(&path) {
                Err(FileError::Damaged { .. }) => Vec::new(),
                read => read?.unwrap_or_default(),
            };
            let mut found = certificates(&String::from_utf8_lossy(&bytes));
            if !name.ends_with("ca.pem") && !name.ends_with("ca.crt") {
                found.truncate(1);
            }

            if found.is_empty() || damaged.iter().any(|damaged| damaged.path == path) {
                rows.push(Row::damaged(&file));
                continue;
            }
            rows.extend(found.iter().map(|der| Row::new(&file, der, now)));
        }
    }
    Ok(rows)
}

fn list_certificate_files(directory: &Path) -> Result<Vec<String>> {
    let entries = match offload::fs::read_dir(directory).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
    };

    let mut names: Vec<String> =
        entries.iter().map(|entry| entry.file_name().to_string_lossy().into()).collect();
    names.retain(|name| name.ends_with(".pem") || name.ends_with(".crt"));
    names.stable_sort();
    Ok(names)
}

pub fn table(rows: &[Row]) -> String {
    let cells = |Row { file, subject, issuer, expires, days_left, status }: &Row| {
        let cells: [&str; 6] = [file, subject, issuer, expires, &days_left.to_string(), status];
        cells.map(str::to_owned)
    };
    let heading = ["FILE", "SUBJECT", "ISSUER", "EXPIRES", "DAYS LEFT", "STATUS"];
    api_machinery::terminal::table(heading, &Vec::from_iter(rows.iter().map(cells)))
}

#[cfg(test)]
mod tests {
    use api_machinery::clock::Clock;
    use api_machinery::entropy::Entropy;
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn expiry_and_damage_are_reported() {
        let directory = tempfile::tempdir().expect("a directory");
        let clock = Clock::system();
        pki::Pki::load_or_create(directory.path(), &pki::Names::default(), &clock, &Entropy::seeded(1))
            .expect("created");
        std::fs::write(directory.path().join("server/tls/admin.pem"), b"\xff").expect("written");
        let status = |file: &str, days: i64| {
            let rows =
                rows(directory.path(), clock.now() + SignedDuration::from_hours(24 * days)).expect("read");
            rows.iter().find(|row| row.file == format!("server/tls/{file}.pem")).expect(file).status
        };
        let expected = ["NOT YET VALID", "OK", "EXPIRES SOON", "EXPIRED"];
        assert_eq!([-1, 0, 350, 366].map(|days| status("server", days)), expected);
        assert_eq!([status("ca", 366), status("admin", 0)], ["OK", "DAMAGED"]);
    }
}
