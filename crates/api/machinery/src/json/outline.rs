//! Splits the text of an object into what a write decodes and what it carries over as text.
//!
//! Two parts can be withheld from decoding: `metadata.managedFields`, and the [`Section`] that a kind declares.

use std::ops::Range;

use bytes::Bytes;
use serde_json::Value;
use small_code::StableSort;

use crate::json::scan::{Cursor, unquoted};

/// A large part of a kind's objects that most writes leave unchanged, such as a pod template.
///
/// While it is unchanged, the kind's rules may be run on objects that have only its `kept` fields. They may then reject
/// too much, since the write is repeated with the whole object; the two functions say when they might accept too much.
#[derive(Clone, Copy, Debug)]
pub struct Section {
    /// Its field names from the root.
    pub path: &'static [&'static str],
    /// Its fields that are always decoded, because defaults, deletion or admission read them.
    pub kept: &'static [&'static str],
    /// Whether this update of `/status` can be validated without the other fields.
    pub status_is_independent: fn(new: &Value, old: &Value) -> bool,
    /// The same for an update of the main resource; `None` if none can.
    pub update_is_independent: Option<fn(new: &Value, old: &Value) -> bool>,
}

impl Section {
    /// The section of a decoded object.
    pub fn of<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        self.path.iter().try_fold(object, |value, field| value.get(field))
    }
}

/// The text of an object, with the positions of the parts that are withheld.
#[derive(Clone, Debug)]
pub struct Outline {
    json: Bytes,
    managed_fields: Option<ManagedFieldsSpan>,
    section: Option<Range<usize>>,
    /// The members of the section that are not withheld.
    kept: Vec<Range<usize>>,
}

#[derive(Clone, Debug)]
struct ManagedFieldsSpan {
    list: Range<usize>,
    /// The key and the list, with one of the commas beside them.
    member: Range<usize>,
}

impl Outline {
    /// Withholds both parts, as far as the object has them. `None` unless the text is a compact JSON object.
    pub fn of(json: &Bytes, section: Option<&Section>) -> Option<Outline> {
        let mut outline =
            Outline { json: json.clone(), managed_fields: None, section: None, kept: Vec::new() };

        Cursor::new(json).members(|key, cursor| {
            if key == b"\"metadata\"" {
                outline.find_managed_fields(cursor)
            } else if let Some(Section { path: [first, rest @ ..], kept, .. }) = section
                && unquoted(key) == first.as_bytes()
            {
                outline.find_section(cursor, rest, kept)
            } else {
                cursor.skip().map(drop)
            }
        })?;
        Some(outline)
    }

    fn find_managed_fields(&mut self, cursor: &mut Cursor<'_>) -> Option<()> {
        cursor.members(|key, cursor| {
            let value = cursor.position();
            cursor.skip()?;

            if key == b"\"managedFields\"" {
                let start = value - key.len() - 1;
                let end = cursor.position();
                let member = match (self.json[start - 1], self.json.get(end)) {
                    (b',', _) => start - 1..end,
                    (_, Some(b',')) => start..end + 1,
                    _ => start..end,
                };
                self.managed_fields = Some(ManagedFieldsSpan { list: value..end, member });
            }
            Some(())
        })
    }

    fn find_section(&mut self, cursor: &mut Cursor<'_>, path: &[&str], kept: &[&str]) -> Option<()> {
        if let [first, rest @ ..] = path {
            return cursor.members(|key, cursor| {
                if unquoted(key) == first.as_bytes() {
                    self.find_section(cursor, rest, kept)
                } else {
                    cursor.skip().map(drop)
                }
            });
        }

        let start = cursor.position();
        self.kept.clear();
        cursor.members(|key, cursor| {
            let member = cursor.position() - key.len() - 1;
            cursor.skip()?;
            if kept.iter().any(|name| name.as_bytes() == unquoted(key)) {
                self.kept.push(member..cursor.position());
            }
            Some(())
        })?;
        self.section = Some(start..cursor.position());
        Some(())
    }

    /// The text of `managedFields`, if they are withheld.
    pub fn managed_fields(&self) -> Option<&[u8]> {
        self.managed_fields.as_ref().map(|span| &self.json[span.list.clone()])
    }

    /// The text of the whole section, if it is withheld.
    pub fn section(&self) -> Option<&[u8]> {
        self.section.clone().map(|section| &self.json[section])
    }

    /// Whether nothing is withheld.
    pub fn is_whole(&self) -> bool {
        self.managed_fields.is_none() && self.section.is_none()
    }

    /// Stops withholding `managedFields`.
    pub fn include_managed_fields(&mut self) {
        self.managed_fields = None;
    }

    /// Stops withholding the section.
    pub fn include_section(&mut self) {
        self.section = None;
    }

    /// Withholds only the parts that `other` withholds with the same text.
    pub fn intersect(&mut self, other: &Outline) {
        if self.managed_fields() != other.managed_fields() {
            self.include_managed_fields();
        }
        if self.section() != other.section() {
            self.include_section();
        }
    }

    /// The text of the object without what is withheld.
    pub fn reduced(&self) -> Vec<u8> {
        // Each range to leave out, with the members inside it that stay.
        let mut gaps: Vec<(Range<usize>, &[Range<usize>])> = Vec::new();
        if let Some(span) = &self.managed_fields {
            gaps.push((span.member.clone(), &[]));
        }
        if let Some(section) = &self.section {
            // The braces of the section stay.
            gaps.push((section.start + 1..section.end - 1, &self.kept));
        }
        gaps.stable_sort_by_key(|(gap, _)| gap.start);

        let mut out = Vec::with_capacity(self.json.len());
        let mut copied = 0;
        for (gap, kept) in gaps {
            out.extend_from_slice(&self.json[copied..gap.start]);
            for (index, member) in kept.iter().enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                out.extend_from_slice(&self.json[member.clone()]);
            }
            copied = gap.end;
        }
        out.extend_from_slice(&self.json[copied..]);
        out
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::encode;

    const TEMPLATE: Section = Section {
        path: &["spec", "template"],
        kept: &["a", "c"],
        status_is_independent: |_, _| true,
        update_is_independent: None,
    };

    fn outline(json: &str) -> Outline {
        Outline::of(&Bytes::copy_from_slice(json.as_bytes()), Some(&TEMPLATE)).expect("compact JSON")
    }

    #[test]
    fn the_reduced_text_is_json_wherever_the_parts_are() {
        for (whole, reduced) in [
            (r#"{"metadata":{"managedFields":[1]}}"#, r#"{"metadata":{}}"#),
            (r#"{"metadata":{"managedFields":[1],"name":"}"}}"#, r#"{"metadata":{"name":"}"}}"#),
            (r#"{"metadata":{"a":1,"managedFields":[1],"z":2}}"#, r#"{"metadata":{"a":1,"z":2}}"#),
            (r#"{"spec":{"template":{"b":[{}]},"z":1}}"#, r#"{"spec":{"template":{},"z":1}}"#),
            (
                r#"{"spec":{"template":{"a":1,"b":2,"c":{"b":3}}},"metadata":{"a":1,"managedFields":[]}}"#,
                r#"{"spec":{"template":{"a":1,"c":{"b":3}}},"metadata":{"a":1}}"#,
            ),
            (r#"{"status":{"template":{"b":1}},"spec":{}}"#, r#"{"status":{"template":{"b":1}},"spec":{}}"#),
        ] {
            assert_eq!(String::from_utf8_lossy(&outline(whole).reduced()), reduced);
        }
        assert!(
            Outline::of(&Bytes::from_static(br#"{"spec":{"template":null}}"#), Some(&TEMPLATE)).is_none()
        );
    }

    #[test]
    fn splicing_the_parts_back_gives_the_full_encoding() {
        let mut object = json!({
            "kind": "K", "metadata": {"name": "a"}, "spec": {"replicas": 1, "template": {"a": 1, "b": ["\""]}, "z": 1},
        });
        let stored = encode::stored_with_managed_fields(&object, "[1]").expect("has metadata");
        let outline = Outline::of(&stored, Some(&TEMPLATE)).expect("compact JSON");
        let mut reduced = encode::parse(&outline.reduced(), 7).expect("JSON");
        assert_eq!(
            (outline.managed_fields(), TEMPLATE.of(&reduced)),
            (Some(&b"[1]"[..]), Some(&json!({"a": 1})))
        );
        reduced["spec"]["replicas"] = 2.into();
        object["spec"]["replicas"] = 2.into();
        let section = outline.section().map(|text| (TEMPLATE.path, text));
        assert_eq!(
            encode::stored_with_section(&reduced, b"[2]", section),
            encode::stored_with_managed_fields(&object, "[2]")
        );
    }

    #[test]
    fn only_equal_parts_stay_withheld() {
        let mut sent = outline(r#"{"metadata":{"managedFields":[1]},"spec":{"template":{"b":1}}}"#);
        sent.intersect(&outline(r#"{"metadata":{"managedFields":[2]},"spec":{"template":{"b":1}}}"#));
        assert_eq!((sent.managed_fields(), sent.section()), (None, Some(&br#"{"b":1}"#[..])));
        sent.intersect(&outline("{}"));
        assert!(sent.is_whole());
    }
}
