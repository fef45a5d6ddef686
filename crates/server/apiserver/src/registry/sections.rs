//! Which stored sections a write may carry over as text, and the decoding and encoding of objects without them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use api_machinery::encode;
use api_machinery::outline::Outline;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use bytes::Bytes;
use serde_json::Value;

const SLOTS: usize = 1 << 16;

/// What is known about the text of a section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    /// It has this release's defaults and normal form.
    Normal,
    /// It also causes no warnings in an update.
    NormalWithoutWarnings,
}

/// Fingerprints of the sections that this process encoded recently.
///
/// Stored data: a section may be in a form that an update has to normalize, so an update
/// decodes every section that is not found here. No validation depends on a fingerprint.
pub struct KnownSections(Box<[AtomicU32]>);

impl Default for KnownSections {
    fn default() -> KnownSections {
        KnownSections((0..SLOTS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl KnownSections {
    /// The slot of a section and its tag, which is even and not zero.
    fn slot(&self, resource: &Resource, section: &[u8]) -> (&AtomicU32, u32) {
        let mut hasher = DefaultHasher::new();
        (&resource.kind, section).hash(&mut hasher);
        let hash = hasher.finish();
        (&self.0[hash as usize % SLOTS], ((hash >> 32) as u32 & !1).max(2))
    }

    pub fn get(&self, resource: &Resource, section: &[u8]) -> Option<Known> {
        let (slot, tag) = self.slot(resource, section);
        // The lowest bit of a slot says that the section causes no warnings.
        match slot.load(Relaxed) ^ tag {
            0 => Some(Known::Normal),
            1 => Some(Known::NormalWithoutWarnings),
            _ => None,
        }
    }

    /// Records the section of an object that was just normalized and encoded, unless it is known.
    pub fn add(&self, resource: &Resource, encoded: &Bytes, has_warnings: impl FnOnce() -> bool) {
        let outline = section_outline(resource, encoded);
        let Some(section) = outline.as_ref().and_then(Outline::section) else { return };
        let (slot, tag) = self.slot(resource, section);
        if slot.load(Relaxed) & !1 != tag {
            slot.store(tag | u32::from(!has_warnings()), Relaxed);
        }
    }

    /// Passes on what is known after a change to the section that needs no defaults, such as a binding.
    pub fn carry_over(&self, resource: &Resource, before: &Bytes, after: &Bytes) {
        let outline = section_outline(resource, before);
        if let Some(known) = outline.and_then(|outline| self.get(resource, outline.section()?)) {
            self.add(resource, after, || known == Known::Normal);
        }
    }
}

/// Whether an update of this object's spec would cause warnings.
pub fn has_warnings(resource: &Resource, object: &Value) -> bool {
    // An old object in which everything differs.
    let old = Some(&Value::Null);
    !(resource.rules.warnings.object)(object, old).is_empty()
        || !field_support::api::warnings(&resource.group, &resource.kind, object).is_empty()
}

fn section_outline(resource: &Resource, encoded: &Bytes) -> Option<Outline> {
    Outline::of(encoded, Some(resource.rules.section?))
}

/// A stored object without the withheld parts; `None` if it does not decode.
pub fn decode(outline: &Outline, revision: u64) -> Option<Value> {
    encode::parse(&outline.reduced(), revision).ok()
}

/// The stored form of an object, with `managed_fields` and with the section that `outline` withholds.
pub fn encode(
    resource: &Resource,
    object: &Value,
    managed_fields: &[u8],
    outline: Option<&Outline>,
) -> Result<Bytes, ApiError> {
    let section = resource.rules.section.map(|section| section.path).zip(outline.and_then(Outline::section));
    encode::stored_with_section(object, managed_fields, section).map_err(ApiError::internal)
}
