//! The file format, number 1: a line that names it, then records.
//!
//! A record is a marker, a CRC-32 of the rest, the lengths of key and body, the revision, the time, the key, and the
//! encrypted body. The body is the previous revision, the lengths of user, manager and previous state, those three, and
//! the new state. Integers are little-endian. After damage, reading resumes at the next marker with a valid checksum.

use std::io;
use std::ops::Range;

use apiserver::types::history::ObjectChange;
use bytes::{Buf, BufMut, Bytes};
use jiff::Timestamp;
use store::{DataKey, Sealer};

/// The first line of a file.
pub const FILE_HEADER: &[u8] = b"skiff-history 1\n";
/// No UTF-8 text has these bytes, so an object's name cannot look like a record.
const MARKER: &[u8; 4] = b"\xffHI\xfe";
/// Marker and checksum.
const PREFIX_BYTES: usize = 8;
/// All that comes before the key.
const HEADER_BYTES: usize = 32;

/// A record whose checksum is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealedRecord<'a> {
    /// The object's key in the store.
    pub key: &'a [u8],
    /// The revision of the change.
    pub revision: u64,
    /// Its time, in seconds since 1970.
    pub time: i64,
    body: &'a [u8],
    /// The whole record, as it is in the file.
    encoded: &'a [u8],
}

/// The readable part of a file.
#[derive(Debug, Default)]
pub struct FileContent<'a> {
    /// In the order in which they were written.
    pub records: Vec<SealedRecord<'a>>,
    /// Whether something else was skipped than a last record that was cut off.
    pub is_damaged: bool,
}

enum Defect {
    CutOff,
    Invalid,
}

fn length(bytes: &[u8]) -> io::Result<u32> {
    u32::try_from(bytes.len()).map_err(io::Error::other)
}

fn encode_body(change: &ObjectChange) -> io::Result<Vec<u8>> {
    let (before_revision, before) = match &change.before {
        Some((revision, state)) => (*revision, &state[..]),
        None => (0, &[][..]),
    };
    let parts = [
        change.user.as_bytes(),
        change.manager.as_bytes(),
        before,
        change.after.as_deref().unwrap_or_default(),
    ];

    let mut body = Vec::with_capacity(20 + parts.iter().map(|part| part.len()).sum::<usize>());
    body.put_u64_le(before_revision);
    for part in &parts[..3] {
        body.put_u32_le(length(part)?);
    }
    for part in parts {
        body.put_slice(part);
    }
    Ok(body)
}

/// Appends the record of a change.
pub fn encode(change: &ObjectChange, sealer: &mut Sealer<'_>, out: &mut Vec<u8>) -> io::Result<()> {
    let body = sealer.seal(&change.key, &encode_body(change)?)?;
    let start = out.len();
    let lengths = [length(change.key.as_bytes())?, length(&body)?];

    out.put_slice(MARKER);
    // The checksum is filled in last.
    out.put_u32_le(0);
    for length in lengths {
        out.put_u32_le(length);
    }
    out.put_u64_le(change.revision);
    out.put_i64_le(change.time.as_second());
    out.put_slice(change.key.as_bytes());
    out.put_slice(&body);

    let checksum = crc32fast::hash(&out[start + PREFIX_BYTES..]);
    out[start + MARKER.len()..start + PREFIX_BYTES].copy_from_slice(&checksum.to_le_bytes());
    Ok(())
}

/// Reads the records of a file. One of another format has none and counts as damaged.
pub fn parse(file: &[u8]) -> FileContent<'_> {
    let mut content = FileContent::default();
    let mut rest = match file.strip_prefix(FILE_HEADER) {
        Some(rest) => rest,
        None if FILE_HEADER.starts_with(file) => return content,
        None if has_other_format(file) => return FileContent { is_damaged: true, ..content },
        None => file,
    };

    let mut skipped = false;
    while !rest.is_empty() {
        match split_record(rest) {
            Ok((record, after)) => {
                content.records.push(record);
                content.is_damaged |= skipped;
                rest = after;
            }
            Err(defect) => {
                skipped = true;
                content.is_damaged |= matches!(defect, Defect::Invalid);
                let next = rest[1..].windows(MARKER.len()).position(|window| window == MARKER);
                rest = next.map_or(&[][..], |at| &rest[1 + at..]);
            }
        }
    }
    content
}

fn has_other_format(file: &[u8]) -> bool {
    file.starts_with(b"skiff-history ") && !file.starts_with(FILE_HEADER) && !FILE_HEADER.starts_with(file)
}

/// What is left of a file without an object's records.
pub(crate) struct Remainder {
    pub file: Vec<u8>,
    /// The number of those records.
    pub removed: usize,
}

/// Damaged and torn records are left out too, since they may be the object's.
pub(crate) fn without_object(file: &[u8], key: &str) -> io::Result<Remainder> {
    if has_other_format(file) {
        let why = "the file has an unknown format; use the version that wrote it, or delete it";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }

    let content = parse(file);
    let mut remainder = Remainder { file: FILE_HEADER.to_vec(), removed: 0 };
    for record in &content.records {
        if record.key == key.as_bytes() {
            remainder.removed += 1;
        } else {
            remainder.file.put_slice(record.encoded);
        }
    }
    if content.is_damaged {
        // An invalid record, so that readers still learn that changes are missing.
        remainder.file.put_bytes(0, HEADER_BYTES);
    }
    Ok(remainder)
}

fn split_record(bytes: &[u8]) -> Result<(SealedRecord<'_>, &[u8]), Defect> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(Defect::CutOff)?;
    let mut fields = header.strip_prefix(MARKER).ok_or(Defect::Invalid)?;
    let checksum = fields.get_u32_le();
    let key_length = fields.get_u32_le();
    let body_length = fields.get_u32_le();
    let revision = fields.get_u64_le();
    let time = fields.get_i64_le();

    let (key, rest) = rest.split_at_checked(key_length as usize).ok_or(Defect::CutOff)?;
    let (body, rest) = rest.split_at_checked(body_length as usize).ok_or(Defect::CutOff)?;
    let encoded = &bytes[..bytes.len() - rest.len()];
    if crc32fast::hash(&encoded[PREFIX_BYTES..]) != checksum {
        return Err(Defect::Invalid);
    }
    Ok((SealedRecord { key, revision, time, body, encoded }, rest))
}

fn take_bytes(body: &mut Bytes, length: u32) -> Option<Bytes> {
    let length = length as usize;
    if length <= body.len() { Some(body.split_to(length)) } else { None }
}

impl SealedRecord<'_> {
    /// Where it is in the file that it was parsed from.
    pub(crate) fn range_in(&self, file: &[u8]) -> Range<usize> {
        let start = self.encoded.as_ptr().addr() - file.as_ptr().addr();
        start..start + self.encoded.len()
    }

    /// Decrypts the change; `None` if it has another key.
    pub fn open(&self, data_key: &DataKey) -> Option<ObjectChange> {
        let key = String::from_utf8(self.key.to_vec()).ok()?;
        let mut body = Bytes::from(data_key.open(&key, self.body)?);
        let before_revision = body.try_get_u64_le().ok()?;
        let user_length = body.try_get_u32_le().ok()?;
        let manager_length = body.try_get_u32_le().ok()?;
        let before_length = body.try_get_u32_le().ok()?;

        let user = take_bytes(&mut body, user_length)?;
        let manager = take_bytes(&mut body, manager_length)?;
        let before = take_bytes(&mut body, before_length)?;

        Some(ObjectChange {
            key,
            revision: self.revision,
            time: Timestamp::from_second(self.time).ok()?,
            user: String::from_utf8(user.to_vec()).ok()?,
            manager: String::from_utf8(manager.to_vec()).ok()?,
            before: if before.is_empty() { None } else { Some((before_revision, before)) },
            after: if body.is_empty() { None } else { Some(body) },
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use store::simdisk::SimDisk;
    use store::{EmbeddedStore, Options, Store, Txn};

    use super::*;

    /// Three changes of one Secret, encrypted with a key of 32 bytes `k`.
    const FORMAT_1: &[u8] = include_bytes!("../fixtures/format-1.log");

    fn revisions(file: &[u8]) -> (Vec<u64>, bool) {
        let content = parse(file);
        (content.records.iter().map(|record| record.revision).collect(), content.is_damaged)
    }

    #[tokio::test]
    async fn format_1_is_read_and_written() {
        let store = EmbeddedStore::open(Arc::new(SimDisk::new(1)), Options::simulated(1)).expect("a store");
        let stored_key = Txn::new().put("/skiff/keys/data/history", format!("1 {}", "k".repeat(32)));
        store.commit(stored_key).await.expect("stored");
        let key = DataKey::load(&store, "history", &store::system_random()).await.expect("a key");
        let open = |file: &[u8]| -> Vec<ObjectChange> {
            parse(file).records.iter().map(|record| record.open(&key).expect("decrypted")).collect()
        };
        let changes = open(FORMAT_1);
        let shape =
            |change: &ObjectChange| (change.before.as_ref().map(|(at, _)| *at), change.after.is_some());
        assert_eq!(
            changes.iter().map(shape).collect::<Vec<_>>(),
            [(None, true), (Some(5), true), (Some(7), false)]
        );
        let update = &changes[1];
        assert_eq!(
            (&*update.key, &*update.user, &*update.manager),
            ("/registry/secrets/a/s", "ann", "kubectl")
        );
        assert_eq!(update.time.to_string(), "2027-01-15T08:00:07Z");
        assert_eq!(update.after.as_deref(), Some(&br#"{"metadata":{"name":"s"},"data":{"a":"dHdv"}}"#[..]));
        let mut file = FILE_HEADER.to_vec();
        changes.iter().for_each(|change| {
            encode(change, &mut key.sealer(1).expect("a nonce"), &mut file).expect("encoded")
        });
        assert_eq!((file.len(), format!("{:?}", open(&file))), (FORMAT_1.len(), format!("{changes:?}")));
    }

    #[test]
    fn damage_costs_one_record_and_a_torn_end_is_no_damage() {
        assert_eq!(revisions(FORMAT_1), (vec![5, 7, 9], false));
        for at in FILE_HEADER.len()..FORMAT_1.len() {
            let mut damaged = FORMAT_1.to_vec();
            damaged[at] ^= 0x40;
            let (left, is_damaged) = revisions(&damaged);
            assert!(left.len() == 2 && (is_damaged || left == [5, 7]), "byte {at}: {left:?}");
        }
        for length in 0..FORMAT_1.len() {
            let (left, is_damaged) = revisions(&FORMAT_1[..length]);
            assert!([5, 7].starts_with(&left) && !is_damaged, "{length} bytes");
        }
        let newer = [b"skiff-history 2\n", &FORMAT_1[FILE_HEADER.len()..]].concat();
        assert_eq!(revisions(&newer), (vec![], true));
    }
}
