//! The bitmaps from which an upstream API server allocates node ports and, up to version 1.33, cluster IPs.
//!
//! They exist only in a store that an upstream server has used. Values that are set in them are not allocated, and values that
//! are allocated here are set, in upstream's order: before the Service is stored, and cleared after it is gone.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use api_machinery::range;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use serde_json::{Value, json};
use store::{Compare, Item, ListOptions, Txn};

use crate::storage::{Committed, StorageBackend, store_error};

const PREFIX: &str = "/registry/ranges/";
const NAMES: [&str; 3] = ["secondaryserviceips", "serviceips", "servicenodeports"];
/// Upstream's largest bitmaps of IPv4 and IPv6 addresses.
const MAX_V4_BITS: u128 = 1 << 20;
const MAX_V6_BITS: u128 = (1 << 16) - 1;
/// Attempts to write a bitmap that other servers keep changing.
const MAX_ATTEMPTS: usize = 64;

/// Something that is allocated to a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Slot {
    Port(u16),
    Address(IpAddr),
}

impl Slot {
    fn number(self) -> u128 {
        match self {
            Slot::Port(port) => port.into(),
            Slot::Address(IpAddr::V4(address)) => address.to_bits().into(),
            Slot::Address(IpAddr::V6(address)) => address.to_bits(),
        }
    }

    fn is_same_kind(self, other: Slot) -> bool {
        match (self, other) {
            (Slot::Port(_), Slot::Port(_)) => true,
            (Slot::Address(one), Slot::Address(other)) => one.is_ipv4() == other.is_ipv4(),
            _ => false,
        }
    }
}

/// The envelope of Kubernetes protobuf.
#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(message, optional, tag = "2")]
    object: Option<RangeAllocation>,
}

#[derive(Clone, PartialEq, Message)]
struct RangeAllocation {
    #[prost(string, tag = "2")]
    range: String,
    /// One big-endian integer.
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// One stored RangeAllocation.
#[derive(Debug)]
pub(super) struct Bitmap {
    pub key: Arc<str>,
    revision: u64,
    range: String,
    /// What bit 0 stands for.
    first: Slot,
    size: u128,
    /// Least significant byte first.
    bits: Vec<u8>,
    is_changed: bool,
}

/// The first value and the size of a range such as `30000-32767` or `10.0.0.0/24`.
fn parse_range(text: &str) -> Option<(Slot, u128)> {
    if let Some((first, last)) = text.split_once('-') {
        let first = first.parse::<u16>().ok()?;
        let last = last.parse::<u16>().ok()?;
        return Some((Slot::Port(first), u128::from(last.checked_sub(first)?) + 1));
    }

    let range: range::Range = text.parse().ok()?;
    let (unusable, largest) = if range.is_v4() { (2, MAX_V4_BITS) } else { (1, MAX_V6_BITS) };
    Some((Slot::Address(range.nth(1)?), range.size().saturating_sub(unusable).min(largest)))
}

impl Bitmap {
    fn decode(item: &Item) -> Option<Bitmap> {
        let RangeAllocation { range, mut data } = match item.value.strip_prefix(b"k8s\0") {
            Some(message) => Envelope::decode(message).ok()?.object?,
            None => {
                let object: Value = serde_json::from_slice(&item.value).ok()?;
                let data = STANDARD.decode(object.str_field("data")).ok()?;
                RangeAllocation { range: object["range"].as_str()?.to_owned(), data }
            }
        };

        let (first, size) = parse_range(&range)?;
        data.reverse();
        let key = item.key.clone();
        let revision = item.mod_revision;
        Some(Bitmap { key, revision, range, first, size, bits: data, is_changed: false })
    }

    /// As JSON, which an upstream server reads too.
    fn encode(&self) -> String {
        let data: Vec<u8> = self.bits.iter().rev().copied().skip_while(|byte| *byte == 0).collect();
        let range = json!(self.range);
        let data = STANDARD.encode(data);
        format!(
            r#"{{"kind":"RangeAllocation","apiVersion":"v1","metadata":{{}},"range":{range},"data":"{data}"}}"#
        )
    }

    /// The bit of a value, if it is in the range.
    pub fn offset(&self, slot: Slot) -> Option<usize> {
        let offset = slot.number().checked_sub(self.first.number())?;
        if !slot.is_same_kind(self.first) || offset >= self.size {
            return None;
        }
        usize::try_from(offset).ok()
    }

    /// The offsets that may be set.
    pub fn offsets(&self) -> Range<usize> {
        0..self.bits.len() * 8
    }

    pub fn get(&self, offset: usize) -> bool {
        self.bits.get(offset / 8).is_some_and(|byte| byte >> (offset % 8) & 1 == 1)
    }

    pub fn set(&mut self, offset: usize, allocated: bool) {
        if self.get(offset) != allocated {
            self.bits.resize(self.bits.len().max(offset / 8 + 1), 0);
            self.bits[offset / 8] ^= 1 << (offset % 8);
            self.is_changed = true;
        }
    }
}

/// All bitmaps in the store.
#[derive(Debug, Default)]
pub(super) struct Bitmaps(pub Vec<Bitmap>);

impl Bitmaps {
    pub async fn read(backend: &StorageBackend) -> Result<Bitmaps, ApiError> {
        let listing = backend.store.list(PREFIX, ListOptions::default()).await.map_err(store_error)?;

        let mut bitmaps = Vec::new();
        for item in listing.items.iter().filter(|item| NAMES.contains(&&item.key[PREFIX.len()..])) {
            let Some(bitmap) = Bitmap::decode(item) else {
                return Err(ApiError::internal(format_args!(
                    "the stored value of {} is not a RangeAllocation; if no kube-apiserver of upstream uses this etcd, \
                     delete that key",
                    item.key
                )));
            };
            bitmaps.push(bitmap);
        }
        Ok(Bitmaps(bitmaps))
    }

    /// Whether a value is allocated; `None` if no bitmap covers it.
    pub fn get(&self, slot: Slot) -> Option<bool> {
        self.0.iter().find_map(|bitmap| Some(bitmap.get(bitmap.offset(slot)?)))
    }

    /// Writes the changed bitmaps. Returns false, and writes nothing, if one of them has changed in the store too.
    pub async fn write(&self, backend: &StorageBackend) -> Result<bool, ApiError> {
        let mut txn = Txn::new();
        for bitmap in self.0.iter().filter(|bitmap| bitmap.is_changed) {
            txn = txn
                .when(bitmap.key.clone(), Compare::ModRevision(bitmap.revision))
                .put(bitmap.key.clone(), bitmap.encode());
        }
        Ok(txn.ops.is_empty() || backend.commit(txn).await? != Committed::Conflict)
    }
}

/// Allocates all of these values. Returns false, and changes nothing, if one of them is already allocated.
pub(super) async fn allocate(backend: &StorageBackend, slots: &[Slot]) -> Result<bool, ApiError> {
    set_bits(backend, slots, true).await
}

pub(super) async fn release(backend: &StorageBackend, slots: &[Slot]) -> Result<(), ApiError> {
    set_bits(backend, slots, false).await?;
    Ok(())
}

async fn set_bits(backend: &StorageBackend, slots: &[Slot], allocate: bool) -> Result<bool, ApiError> {
    for _ in 0..MAX_ATTEMPTS {
        let mut bitmaps = Bitmaps::read(backend).await?;
        if allocate && slots.iter().any(|slot| bitmaps.get(*slot) == Some(true)) {
            return Ok(false);
        }

        for bitmap in &mut bitmaps.0 {
            for slot in slots {
                if let Some(offset) = bitmap.offset(*slot) {
                    bitmap.set(offset, allocate);
                }
            }
        }
        if bitmaps.write(backend).await? {
            return Ok(true);
        }
    }
    Err(ApiError::server_timeout("", "services", "allocate", 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(value: impl Into<bytes::Bytes>) -> Option<Bitmap> {
        Bitmap::decode(&Item { key: "/registry/ranges/x".into(), value: value.into(), mod_revision: 1 })
    }

    #[test]
    fn bits_count_from_the_end_of_the_data() {
        let stored = b"k8s\0\n\x15\n\x02v1\x12\x0fRangeAllocation\x12\x13\n\0\x12\x0b30000-32767\x1a\x02\x02\x01\x1a\0\"\0";
        let mut bitmap = decode(&stored[..]).expect("protobuf");
        let set = |bitmap: &Bitmap| bitmap.offsets().filter(|offset| bitmap.get(*offset)).collect::<Vec<_>>();
        assert_eq!(set(&bitmap), [0, 9]);
        let offsets = [29_999, 30_000, 32_767, 32_768].map(|port| bitmap.offset(Slot::Port(port)));
        assert_eq!(offsets, [None, Some(0), Some(2767), None]);
        bitmap.set(9, false);
        bitmap.set(2767, true);
        assert_eq!(set(&decode(bitmap.encode()).expect("JSON")), [0, 2767]);
    }

    #[test]
    fn an_address_range_begins_after_its_network_address() {
        let offset = |range: &str, address: &str| {
            let bitmap = decode(json!({"range": range}).to_string()).expect("a bitmap");
            bitmap.offset(Slot::Address(address.parse().expect("an address")))
        };
        assert_eq!(offset("10.0.0.0/24", "10.0.0.1"), Some(0));
        assert_eq!(offset("10.0.0.0/24", "10.0.0.254"), Some(253));
        assert_eq!(offset("fd00::/108", "fd00::ffff"), Some(65_534));
        for (range, outside) in
            [("10.0.0.0/24", "10.0.0.255"), ("fd00::/108", "fd00::1:0"), ("1-9", "0.0.0.2")]
        {
            assert_eq!(offset(range, outside), None, "{outside}");
        }
        for invalid in ["", "k8s\0\x12\x7f", r#"{"range":"9-1"}"#, r#"{"range":"1-9","data":"*"}"#] {
            assert!(decode(invalid).is_none(), "{invalid}");
        }
    }
}
