//! Which client certificates of a name still count (docs/adr/0053). Pure.
//!
//! A CA cannot list what it has signed, so a removal does not name certificates. It ends all that began before it, and the
//! record then lists those that were issued afterwards. Their own dates would not do: issuers backdate them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use small_code::StableSort;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::cluster::{ADMIN, KUBELET_CLIENT};

/// The API server's endpoint for `skiff user`. A GET returns a [`Report`].
pub const USERS_PATH: &str = "/v1-skiff/users";
/// The cause in the 401 for a revoked certificate.
pub const REVOKED_CAUSE: &str = "CertificateRevoked";
/// The limit on the certificates in one record.
pub const MAX_CERTIFICATES: usize = 100;

/// Whether a name is not that of a node, a component or the servers' own administrator.
pub fn is_person(name: &str) -> bool {
    let is_component = name.starts_with("system:") || name.starts_with("skiff:");
    !is_component && ![ADMIN, KUBELET_CLIENT, ""].contains(&name)
}

/// A certificate. Times are in Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Certificate {
    /// Its SHA-256, in hexadecimal.
    pub sha256: String,
    /// The groups that it gives.
    pub groups: Vec<String>,
    /// The start of its validity.
    pub not_before: i64,
    /// The end of its validity.
    pub not_after: i64,
    /// The suspension that was in force when it was recorded, and that therefore does not apply to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_suspension: Option<i64>,
}

impl Certificate {
    /// Describes a certificate (DER); `None` if it is malformed.
    pub fn of(der: &[u8]) -> Option<Certificate> {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let organizations = parsed.subject().iter_organization().filter_map(|group| group.as_str().ok());
        let digest = ring::digest::digest(&ring::digest::SHA256, der);

        Some(Certificate {
            sha256: hex::encode(digest),
            groups: organizations.map(str::to_owned).collect(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            after_suspension: None,
        })
    }
}

/// Whether a certificate counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It does.
    Valid,
    /// Its user was removed, or its Node deleted.
    Revoked,
    /// The cluster was restored from a snapshot, after which its user may have been removed.
    Suspended,
}

/// What the cluster knows about the certificates of one name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AccessRecord {
    /// The time of the last removal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed: Option<i64>,
    /// The suspension that an administrator has lifted for this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resumed: Option<i64>,
    /// Those that were issued or accepted since the last removal.
    pub certificates: Vec<Certificate>,
}

impl AccessRecord {
    /// What stands for a record that cannot be read. It may have been a removal.
    pub fn unreadable() -> AccessRecord {
        AccessRecord { removed: Some(i64::MAX), ..AccessRecord::default() }
    }

    /// The listed certificate with this SHA-256.
    pub fn find(&self, sha256: &str) -> Option<&Certificate> {
        self.certificates.iter().find(|listed| listed.sha256 == sha256)
    }

    /// `suspension` is the time of the one that applies to this name, if any.
    pub fn standing(&self, certificate: &Certificate, suspension: Option<i64>) -> Standing {
        let listed = self.find(&certificate.sha256);
        let began_by = |time: Option<i64>| time.is_some_and(|time| certificate.not_before <= time);
        if listed.is_none() && began_by(self.removed) {
            return Standing::Revoked;
        }
        if suspension.is_none() || self.resumed == suspension {
            return Standing::Valid;
        }

        let is_suspended = match listed {
            Some(listed) => listed.after_suspension != suspension,
            None => began_by(suspension),
        };
        if is_suspended { Standing::Suspended } else { Standing::Valid }
    }

    /// The record after a removal. It is later than all that is known, even if the clock is behind.
    pub fn after_removal(&self, now: i64) -> AccessRecord {
        let starts = self.certificates.iter().map(|listed| listed.not_before);
        let after_previous = self.removed.map(|previous| previous.saturating_add(1));
        let removed = starts.chain(after_previous).fold(now, i64::max);
        AccessRecord { removed: Some(removed), ..AccessRecord::default() }
    }

    /// Lists a certificate, and drops the expired ones. In a full record, the one that expires first gives way.
    pub fn list(&mut self, certificate: Certificate, now: i64) {
        self.certificates.retain(|listed| listed.not_after >= now && listed.sha256 != certificate.sha256);
        self.certificates.stable_sort_by_key(|listed| listed.not_after);
        let excess = (self.certificates.len() + 1).saturating_sub(MAX_CERTIFICATES);
        self.certificates.drain(..excess);
        self.certificates.push(certificate);
    }

    /// Adds what a server remembers from before its store went back in time.
    pub fn merge(&mut self, remembered: &AccessRecord, now: i64) {
        if remembered.removed > self.removed {
            self.clone_from(remembered);
        } else if remembered.removed == self.removed {
            for certificate in &remembered.certificates {
                let fits = self.certificates.len() < MAX_CERTIFICATES;
                if fits && certificate.not_after >= now && self.find(&certificate.sha256).is_none() {
                    self.certificates.push(certificate.clone());
                }
            }
        }
    }
}

/// Records by the name in their certificates.
pub type AccessRecords = BTreeMap<String, AccessRecord>;

/// What Pod Security does in a namespace without a level of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodSecurityDefaults {
    /// Whether the admission plugin runs.
    pub is_enabled: bool,
    /// Whether the default level is `baseline` or stricter.
    pub is_enforcing: bool,
    /// The namespaces in which no level applies.
    pub exempt_namespaces: Vec<String>,
}

/// What `skiff user` reads from a server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The records of people.
    pub users: AccessRecords,
    /// The time of the restore that has suspended their certificates.
    pub suspension: Option<i64>,
    /// The cluster's settings of Pod Security.
    pub pod_security: PodSecurityDefaults,
}

#[cfg(test)]
mod tests {
    use super::Standing::{Revoked, Suspended, Valid};
    use super::*;

    fn certificate(sha256: &str, not_before: i64) -> Certificate {
        Certificate { sha256: sha256.to_owned(), not_before, not_after: 10_000, ..Certificate::default() }
    }

    #[test]
    fn a_removal_ends_known_and_unknown_certificates_but_not_the_next_one() {
        let (known, unknown, backdated) = (certificate("a", 500), certificate("b", 50), certificate("c", 40));
        let mut record = AccessRecord::default();
        record.list(known.clone(), 100);
        assert_eq!([&known, &unknown].map(|each| record.standing(each, None)), [Valid; 2]);

        // The clock is behind that of the server that issued `known`.
        let mut record = record.after_removal(100);
        record.list(backdated.clone(), 100);
        assert_eq!([&known, &unknown].map(|each| record.standing(each, None)), [Revoked; 2]);
        assert_eq!(record.standing(&backdated, None), Valid);
        assert_eq!(record.standing(&certificate("later", 501), None), Valid);

        let again = record.after_removal(0);
        assert!(again.removed > record.removed);
        assert_eq!(again.standing(&backdated, None), Revoked);
    }

    #[test]
    fn a_suspension_holds_until_it_is_lifted_and_revives_nothing() {
        let (revoked, listed, unknown) = (certificate("a", 1), certificate("b", 900), certificate("c", 150));
        let mut record = AccessRecord::default().after_removal(100);
        record.list(listed.clone(), 100);
        let renewed = Certificate { after_suspension: Some(200), ..certificate("d", 190) };
        record.list(renewed.clone(), 200);

        let standings = |record: &AccessRecord, suspension| {
            [&revoked, &listed, &unknown, &renewed].map(|each| record.standing(each, Some(suspension)))
        };
        assert_eq!(standings(&record, 200), [Revoked, Suspended, Suspended, Valid]);

        record.resumed = Some(200);
        assert_eq!(standings(&record, 200), [Revoked, Valid, Valid, Valid]);
        assert_eq!(standings(&record, 300), [Revoked, Suspended, Suspended, Suspended], "a second restore");
    }

    #[test]
    fn the_later_removal_wins_a_merge() {
        let mut restored = AccessRecord::default();
        restored.list(certificate("old", 1), 1);
        let mut remembered = restored.after_removal(100);
        let before_rejoining = remembered.clone();
        remembered.list(certificate("new", 90), 100);

        for mut stored in [restored.clone(), before_rejoining] {
            stored.merge(&remembered, 100);
            assert_eq!(stored, remembered);
        }

        let mut stored = remembered.after_removal(200);
        stored.merge(&remembered, 200);
        assert_eq!(stored, remembered.after_removal(200));
    }

    #[test]
    fn a_record_is_bounded_and_takes_the_newest_certificate() {
        let mut record = AccessRecord::default();
        for number in 0..3 * MAX_CERTIFICATES {
            record.list(certificate(&number.to_string(), 1), 1);
            assert!(record.find(&number.to_string()).is_some());
        }
        assert_eq!(record.certificates.len(), MAX_CERTIFICATES);

        record.list(certificate("last", 20_000), 20_000);
        assert_eq!(record.certificates.len(), 1);
    }
}
