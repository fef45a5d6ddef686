//! The rules of DER that Go enforces and x509-parser does not.

const BOOLEAN: u8 = 0x01;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const OCTET_STRING: u8 = 0x04;
pub(crate) const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
/// The content of the OID 2.5.29.19.
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 0x13];

pub(crate) struct Element<'a> {
    pub tag: u8,
    pub content: &'a [u8],
}

/// Splits concatenated elements. `None` if one is cut off, or its length is not in the shortest form.
pub(crate) fn split(mut der: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut elements = Vec::new();
    while !der.is_empty() {
        let (length, rest) = match der[1..] {
            [length @ 0..=0x7f, ..] => (usize::from(length), &der[2..]),
            [0x81, length @ 0x80..=0xff, ..] => (usize::from(length), &der[3..]),
            [0x82, high @ 1..=0xff, low, ..] => (usize::from(u16::from_be_bytes([high, low])), &der[4..]),
            [0x83, high @ 1..=0xff, middle, low, ..] => {
                (u32::from_be_bytes([0, high, middle, low]) as usize, &der[5..])
            }
            _ => return None,
        };

        let (content, rest) = rest.split_at_checked(length)?;
        elements.push(Element { tag: der[0], content });
        der = rest;
    }
    Some(elements)
}

/// The members of the sequence that `der` consists of.
pub(crate) fn members(der: &[u8]) -> Option<Vec<Element<'_>>> {
    match split(der)?[..] {
        [Element { tag: SEQUENCE, content }] => split(content),
        _ => None,
    }
}

/// Whether the part of a certificate that no signature covers has its only valid form, and its booleans have theirs.
pub(crate) fn is_strict(certificate: &[u8], has_extensions: bool) -> bool {
    let Some(fields) = signed_fields(certificate) else {
        return false;
    };
    match fields.iter().find(|field| field.tag == EXTENSIONS) {
        Some(extensions) if has_extensions => {
            members(extensions.content).is_some_and(|all| all.iter().all(is_strict_extension))
        }
        _ => true,
    }
}

/// `None` if the wrapper around them is malformed.
fn signed_fields(certificate: &[u8]) -> Option<Vec<Element<'_>>> {
    let [
        Element { tag: SEQUENCE, content: signed },
        Element { tag: SEQUENCE, content: algorithm },
        Element { tag: BIT_STRING, content: [0, ..] },
    ] = members(certificate)?[..]
    else {
        return None;
    };

    // The algorithm follows the optional version and the serial number.
    let fields = split(signed)?;
    let position = if fields.first()?.tag == VERSION { 2 } else { 1 };
    if fields.get(position)?.content == algorithm { Some(fields) } else { None }
}

fn is_strict_extension(extension: &Element<'_>) -> bool {
    let Some(fields) = split(extension.content) else {
        return false;
    };
    if !has_strict_booleans(&fields) {
        return false;
    }

    match &fields[..] {
        [id, .., Element { tag: OCTET_STRING, content }] if id.content == BASIC_CONSTRAINTS => {
            members(content).is_some_and(|constraints| has_strict_booleans(&constraints))
        }
        _ => true,
    }
}

fn has_strict_booleans(elements: &[Element<'_>]) -> bool {
    elements.iter().all(|element| element.tag != BOOLEAN || matches!(element.content, [0 | 0xff]))
}
