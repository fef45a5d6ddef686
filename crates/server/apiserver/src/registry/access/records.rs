//! The records in the store. They are no API objects, so no webhook, quota, backup tool or `kubectl delete` can undo a removal.

use api_machinery::terminal;
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use pki::access::{AccessRecord, Certificate, MAX_CERTIFICATES, Standing, is_person};
use serde::{Deserialize, Serialize};
use store::{Compare, Item, ListOptions, Outcome, Revision, StoreError, Txn};

use super::{Access, State, Versioned};
use crate::auth::authn::ClientCertificate;
use crate::storage::keys::ACCESS;

const NAMES: &str = "/skiff/access/names/";
const SUSPENSION_KEY: &str = "/skiff/access/suspension";
const FORMAT: u32 = 1;
/// Longer names get no record by being used. A removal still applies to them.
const MAX_NAME_BYTES: usize = 256;

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    #[serde(flatten)]
    value: T,
}

#[derive(Serialize, Deserialize)]
struct Suspension {
    time: i64,
}

pub(super) fn key_of(name: &str) -> String {
    format!("{NAMES}{}", utf8_percent_encode(name, NON_ALPHANUMERIC))
}

pub(super) fn encode(value: impl Serialize) -> Result<Bytes, StoreError> {
    let json = serde_json::to_vec(&Stored { format: FORMAT, value });
    json.map(Bytes::from).map_err(|error| StoreError::BadTransaction(error.to_string()))
}

fn decode<T: serde::de::DeserializeOwned>(item: &Item) -> Option<T> {
    let stored =
        serde_json::from_slice::<Stored<T>>(&item.value).ok().filter(|stored| stored.format == FORMAT);
    if stored.is_none() {
        tracing::error!(
            key = &*item.key,
            "an access record is unreadable, so the certificates that it is about are refused"
        );
    }
    stored.map(|stored| stored.value)
}

impl State {
    /// Takes an item of the store, unless a newer one is known. Returns whether it did.
    fn apply(&mut self, item: &Item) -> bool {
        if &*item.key == SUSPENSION_KEY {
            let time = Some(decode(item).map_or(i64::MAX, |Suspension { time }| time));
            return std::mem::replace(&mut self.suspension, time) != time;
        }

        let Some(name) = item.key.strip_prefix(NAMES) else { return false };
        let name = percent_decode_str(name).decode_utf8_lossy();
        if self.records.get(&*name).is_some_and(|known| known.revision >= item.mod_revision) {
            return false;
        }

        let record = decode(item).unwrap_or_else(AccessRecord::unreadable);
        self.records.insert(name.into_owned(), Versioned { record, revision: item.mod_revision });
        true
    }
}

impl Access {
    fn apply(&self, items: &[Item]) {
        let mut state = self.state.lock();
        let mut has_changed = false;
        for item in items {
            has_changed |= state.apply(item);
        }
        if has_changed {
            state.sever_changed();
        }
    }

    /// Reads all records, and returns the revision that they are from.
    pub async fn read_all(&self) -> Result<Revision, StoreError> {
        let listing = self.store.list(ACCESS, ListOptions::default()).await?;
        self.apply(&listing.items);
        Ok(listing.revision)
    }

    /// Reads one record, and returns it with the condition that it is unchanged.
    pub(super) async fn read(&self, name: &str) -> Result<(AccessRecord, Compare), StoreError> {
        let item = self.store.get(&key_of(name)).await?;
        self.apply(item.as_slice());

        Ok(match item {
            Some(item) => (
                decode(&item).unwrap_or_else(AccessRecord::unreadable),
                Compare::ModRevision(item.mod_revision),
            ),
            None => (AccessRecord::default(), Compare::Absent),
        })
    }

    /// Changes a record, and applies the result here. `change` also gets the name's suspension. Returns the revision of the write,
    /// or `None` if nothing changed.
    pub(super) async fn update(
        &self,
        name: &str,
        change: &(dyn Fn(&mut AccessRecord, Option<i64>) + Sync),
    ) -> Result<Option<Revision>, StoreError> {
        let key = key_of(name);
        loop {
            let (old, unchanged) = self.read(name).await?;
            let suspension = self.state.lock().suspension_of(name);
            let mut new = old.clone();
            change(&mut new, suspension);
            if new == old {
                return Ok(None);
            }

            let value = encode(&new)?;
            let txn = Txn::new().when(key.as_str(), unchanged).put(key.as_str(), value.clone());
            if let Outcome::Committed { revision } = self.store.commit(txn).await? {
                self.apply(&[Item { key: key.into(), value, mod_revision: revision }]);
                return Ok(Some(revision));
            }
        }
    }

    /// Suspends the certificates of all people.
    pub(super) async fn suspend(&self) -> Result<(), StoreError> {
        // Each suspension has a time of its own, since lifting one must not lift the next.
        let previous = self.state.lock().suspension.filter(|time| *time < i64::MAX);
        let time = previous.map_or(self.now(), |previous| self.now().max(previous + 1));
        self.store.commit(Txn::new().put(SUSPENSION_KEY, encode(Suspension { time })?)).await?;
        self.read_all().await.map(drop)
    }

    /// Ends all certificates of a name, and returns the revision of that.
    pub async fn remove(&self, name: &str) -> Result<Revision, StoreError> {
        let written = self.update(name, &|record, _| *record = record.after_removal(self.now())).await?;
        Ok(written.unwrap_or_default())
    }

    /// Lifts the suspension for a name.
    pub async fn resume(&self, name: &str) -> Result<(), StoreError> {
        self.update(name, &|record, suspension| record.resumed = suspension).await.map(drop)
    }

    /// Nodes get no record until they are deleted, so that joining costs no further write.
    fn needs_listing(&self, certificate: &ClientCertificate) -> bool {
        let name = certificate.name();
        let is_listable = is_person(name) && name.len() <= MAX_NAME_BYTES && terminal::escape(name) == name;
        self.is_managed() && (is_listable || self.state.lock().records.contains_key(name))
    }

    /// Lists a certificate that has just been issued, which makes it valid whatever happened to its name before.
    pub async fn record_issued(&self, certificate: &ClientCertificate) -> Result<(), StoreError> {
        // Another server may have deleted the Node a moment ago.
        if self.is_managed() {
            self.read(certificate.name()).await?;
        }
        if !self.needs_listing(certificate) {
            return Ok(());
        }

        let list = |record: &mut AccessRecord, after_suspension| {
            record.list(Certificate { after_suspension, ..certificate.facts().clone() }, self.now());
        };
        self.update(certificate.name(), &list).await.map(drop)
    }

    /// Whether a certificate in use is missing from a record that has space for it.
    pub fn is_unlisted(&self, certificate: &ClientCertificate) -> bool {
        if !self.needs_listing(certificate) {
            return false;
        }
        self.state.lock().record(certificate.name()).is_none_or(|record| self.lacks(record, certificate))
    }

    fn lacks(&self, record: &AccessRecord, certificate: &ClientCertificate) -> bool {
        let now = self.now();
        let current = record.certificates.iter().filter(|listed| listed.not_after >= now);
        record.find(&certificate.facts().sha256).is_none() && current.count() < MAX_CERTIFICATES
    }

    /// Lists a certificate that no server has issued, unless a removal comes first.
    pub async fn record_used(&self, certificate: &ClientCertificate) {
        let list = |record: &mut AccessRecord, after_suspension| {
            let is_valid = record.standing(certificate.facts(), after_suspension) == Standing::Valid;
            if !is_valid || !self.lacks(record, certificate) {
                return;
            }

            let (used, now) = (certificate.facts(), self.now());
            let previous = record.certificates.last().cloned();
            record.list(Certificate { after_suspension, ..used.clone() }, now);
            // The newest stays last, since a renewal takes its groups.
            if let Some(newer) =
                previous.filter(|last| last.not_before > used.not_before && last.not_after >= now)
            {
                record.list(newer, now);
            }
        };
        if let Err(error) = self.update(certificate.name(), &list).await {
            tracing::warn!(%error, user = certificate.name(), "failed to record a user's certificate");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn format_1_is_read_and_written_and_any_other_refuses() {
        let fixture = include_str!("../../../../../testing/e2e/fixtures/access/store.json");
        let fixture: serde_json::Map<String, Value> = serde_json::from_str(fixture).expect("JSON");
        let item = |key: &str, value: String, mod_revision| Item {
            key: key.into(),
            value: value.into(),
            mod_revision,
        };
        let mut state = State::default();
        for (key, value) in &fixture {
            assert!(state.apply(&item(key, value.to_string(), 1)), "{key}");
        }
        assert_eq!(state.suspension, Some(1_800_000_200));

        for name in ["ann@example.com", "system:node:worker"] {
            let written = encode(state.record(name).expect(name)).expect("encoded");
            assert_eq!(serde_json::from_slice::<Value>(&written).expect("JSON"), fixture[&key_of(name)]);
        }

        let new = Certificate { not_before: 1_900_000_000, ..Certificate::default() };
        assert_eq!(state.standing("system:node:worker", &new), Standing::Valid);
        state.apply(&item(&key_of("system:node:worker"), r#"{"format":2}"#.to_owned(), 2));
        assert_eq!(state.standing("system:node:worker", &new), Standing::Revoked);
    }
}
