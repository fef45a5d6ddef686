//! Traefik's `acme.json`, and when its certificates are due. Pure.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use small_code::StableSort;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

const DAY: i64 = 24 * 3600;
/// Traefik renews so long before the end, and checks daily.
const RENEWAL_SECONDS: i64 = 30 * DAY;
/// By then it has tried several times.
const OVERDUE_SECONDS: i64 = 25 * DAY;
/// The most that are kept, which fit into a Secret. Those of hosts that no Ingress has go first.
const MAX_CERTIFICATES: usize = 120;

fn first_in_chain(base64: &str) -> Option<Pem> {
    let pem = STANDARD.decode(base64).ok()?;
    Some(x509_parser::pem::parse_x509_pem(&pem).ok()?.1)
}

/// The names for which a chain in Base64 is valid. `None` if it is invalid, and then Traefik does not serve it.
pub fn dns_names(base64: &str) -> Option<Vec<String>> {
    let first = first_in_chain(base64)?;
    let certificate = first.parse_x509().ok()?;

    let mut names = Vec::new();
    for name in &certificate.subject_alternative_name().ok()??.value.general_names {
        if let GeneralName::DNSName(host) = name {
            names.push(host.to_ascii_lowercase());
        }
    }
    Some(names)
}

/// When a certificate is valid, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub start: i64,
    pub end: i64,
}

impl Validity {
    fn of(entry: &Value) -> Option<Validity> {
        let first = first_in_chain(entry.str_field("certificate"))?;
        let certificate = first.parse_x509().ok()?;
        let validity = certificate.validity();
        Some(Validity { start: validity.not_before.timestamp(), end: validity.not_after.timestamp() })
    }

    pub fn is_due(self, now: i64) -> bool {
        self.end - now < RENEWAL_SECONDS
    }

    /// A CA may issue certificates that last only days.
    pub fn is_overdue(self, now: i64) -> bool {
        self.end - now < OVERDUE_SECONDS.min((self.end - self.start) / 2)
    }
}

/// The part of the file that belongs to one resolver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    account: Value,
    by_host: BTreeMap<String, (Validity, Value)>,
}

impl Certificates {
    pub fn parse(file: &[u8], resolver: &str) -> Result<Certificates> {
        if file.is_empty() {
            return Ok(Certificates::default());
        }
        // A typed error could quote a key.
        let file: Value = serde_json::from_slice(file).context("it is not JSON")?;

        let mut certificates =
            Certificates { account: file[resolver]["Account"].clone(), by_host: BTreeMap::new() };
        for entry in file[resolver].array_field("Certificates") {
            let host = entry.str_at("/domain/main");
            let validity =
                Validity::of(entry).with_context(|| format!("the certificate for {host:?} is invalid"))?;
            certificates.keep_later(host, validity, entry);
        }
        Ok(certificates)
    }

    /// The account has the second line to itself, so that a pod can leave it out with a shell alone.
    pub fn encode(&self, resolver: &str) -> String {
        let entries = Value::from_iter(self.by_host.values().map(|(_, entry)| entry.clone()));
        format!("{{{}:{{\n\"Account\":{},\n\"Certificates\":{entries}}}}}", json!(resolver), self.account)
    }

    pub fn validity(&self, host: &str) -> Option<Validity> {
        self.by_host.get(host).map(|(validity, _)| *validity)
    }

    fn keep_later(&mut self, host: &str, validity: Validity, entry: &Value) {
        if self.validity(host).is_none_or(|known| known.end < validity.end) {
            self.by_host.insert(host.to_owned(), (validity, entry.clone()));
        }
    }

    /// Adds what the pod has. A pod that has started from an older copy, or from none, takes nothing away.
    pub fn merge(&mut self, of_pod: &Certificates, is_wanted: &dyn Fn(&str) -> bool, now: i64) {
        if !of_pod.account.is_null() {
            self.account = of_pod.account.clone();
        }
        for (host, (validity, entry)) in &of_pod.by_host {
            self.keep_later(host, *validity, entry);
        }

        // An Ingress that was deleted by mistake finds its certificate again, but Traefik must not renew that for good.
        self.by_host.retain(|host, (validity, _)| is_wanted(host) || !validity.is_due(now));
        let mut unwanted = Vec::from_iter(self.by_host.keys().filter(|host| !is_wanted(host)).cloned());
        unwanted.stable_sort_by_key(|host| self.validity(host).map(|validity| validity.end));
        for host in unwanted.iter().take(self.by_host.len().saturating_sub(MAX_CERTIFICATES)) {
            self.by_host.remove(host);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lasting(days: &[(&str, i64)]) -> Certificates {
        let entry = |(host, days): &(&str, i64)| {
            ((*host).to_owned(), (Validity { start: 0, end: days * DAY }, json!(days)))
        };
        Certificates { account: Value::Null, by_host: days.iter().map(entry).collect() }
    }

    #[test]
    fn a_pod_with_an_older_copy_takes_nothing_away() {
        let mut saved =
            lasting(&[("renewed", 90), ("other", 90), ("stale", 20), ("gone", 80), ("long-gone", 20)]);
        saved.merge(
            &lasting(&[("renewed", 20), ("stale", 90), ("new", 90)]),
            &|host| !host.ends_with("gone"),
            0,
        );
        assert_eq!(
            saved,
            lasting(&[("renewed", 90), ("other", 90), ("stale", 90), ("gone", 80), ("new", 90)])
        );
    }

    #[test]
    fn a_renewal_is_overdue_after_a_few_attempts() {
        let [usual, short] = [90, 6].map(|days| Validity { start: 0, end: days * DAY });
        assert_eq!([64, 66].map(|day| usual.is_overdue(day * DAY)), [false, true]);
        assert_eq!([2, 4].map(|day| short.is_overdue(day * DAY)), [false, true]);
    }

    #[test]
    fn a_file_that_is_being_written_is_an_error() {
        assert!(Certificates::parse(br#"{"ca": {"Certificates": [{"#, "ca").is_err());
    }
}
