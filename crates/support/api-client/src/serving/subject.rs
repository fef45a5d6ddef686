//! Reads the identity in the subject of a certificate or a certificate request, as upstream does.
//!
//! Authentication, admission and the approval of CSRs share this. If they read a subject differently, a certificate that
//! was approved for one user would authenticate another.

use x509_parser::asn1_rs::{Oid, Tag, oid};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// Kubernetes' attribute for the UID of a user.
#[rustfmt::skip]
const UID_ATTRIBUTE: Oid<'static> = oid!(1.3.6.1.4.1.57683.2);

/// The attributes of a subject that Kubernetes gives a meaning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// The user name, or empty.
    pub common_name: String,
    /// The groups.
    pub organizations: Vec<String>,
    /// The user's UID.
    pub uid: Option<String>,
}

/// Why a subject names nobody.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubjectError {
    /// An attribute has no string type, or is not valid in its type.
    #[error("an attribute of the subject is not text")]
    NotText,
    /// The UID is ambiguous.
    #[error("the subject has an empty UID, or more than one")]
    InvalidUid,
}

impl Subject {
    /// Reads a distinguished name.
    pub fn read(name: &X509Name<'_>) -> Result<Subject, SubjectError> {
        let mut subject = Subject::default();

        // Directories issue names such as `CN=Users, CN=ann`. Go's `pkix.Name` keeps the last, which is the most specific.
        if let Some(attribute) = name.iter_common_name().last() {
            subject.common_name = decode_text(attribute)?;
        }
        for attribute in name.iter_organization() {
            subject.organizations.push(decode_text(attribute)?);
        }

        for attribute in name.iter_by_oid(&UID_ATTRIBUTE) {
            let uid = decode_text(attribute)?;
            if uid.is_empty() || subject.uid.is_some() {
                return Err(SubjectError::InvalidUid);
            }
            subject.uid = Some(uid);
        }
        Ok(subject)
    }

    /// The subject of a certificate in DER; `None` if either is malformed.
    pub fn of_certificate(der: &[u8]) -> Option<Subject> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        Subject::read(certificate.subject()).ok()
    }
}

/// Decodes the string types that Go accepts. Older CAs use the first two for names that are not plain ASCII.
fn decode_text(attribute: &AttributeTypeAndValue<'_>) -> Result<String, SubjectError> {
    let value = attribute.attr_value();
    match value.tag() {
        // In practice this is Latin-1.
        Tag::TeletexString => Ok(value.data.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let (pairs, []) = value.data.as_chunks::<2>() else { return Err(SubjectError::NotText) };
            let units: Vec<u16> = pairs.iter().copied().map(u16::from_be_bytes).collect();
            let without_terminator = units.strip_suffix(&[0]).unwrap_or(&units);
            String::from_utf16(without_terminator).map_err(|_| SubjectError::NotText)
        }
        _ => attribute.as_str().map(str::to_owned).map_err(|_| SubjectError::NotText),
    }
}

#[cfg(test)]
mod tests {
    use x509_parser::asn1_rs::Any;
    use x509_parser::oid_registry::{OID_X509_COMMON_NAME as CN, OID_X509_ORGANIZATION_NAME as O};
    use x509_parser::x509::RelativeDistinguishedName;

    use super::*;

    fn read(attributes: &[(Oid<'static>, Tag, &'static [u8])]) -> Result<Subject, SubjectError> {
        let mut parts = Vec::new();
        for (oid, tag, data) in attributes {
            let attribute = AttributeTypeAndValue::new(oid.clone(), Any::from_tag_and_data(*tag, data));
            parts.push(RelativeDistinguishedName::new(vec![attribute]));
        }
        Subject::read(&X509Name::new(parts, &[]))
    }

    #[test]
    fn the_last_common_name_and_every_organization_count() {
        let subject = read(&[
            (CN, Tag::PrintableString, b"Users"),
            (O, Tag::TeletexString, b"caf\xe9"),
            (CN, Tag::Utf8String, b"ann"),
            (O, Tag::BmpString, b"\0o\0p\0s\0\0"),
            (UID_ATTRIBUTE, Tag::Utf8String, b"7"),
        ]);

        let subject = subject.expect("a valid subject");
        assert_eq!(subject.common_name, "ann");
        assert_eq!(subject.organizations, ["café", "ops"]);
        assert_eq!(subject.uid.as_deref(), Some("7"));
    }

    #[test]
    fn an_unclear_subject_names_nobody() {
        assert_eq!(read(&[(O, Tag::BmpString, b"odd")]), Err(SubjectError::NotText));
        assert_eq!(
            read(&[(CN, Tag::Utf8String, b"a"), (CN, Tag::Integer, b"b")]),
            Err(SubjectError::NotText)
        );
        assert_eq!(read(&[(UID_ATTRIBUTE, Tag::Utf8String, b"")]), Err(SubjectError::InvalidUid));

        let uid = (UID_ATTRIBUTE, Tag::Utf8String, b"7".as_slice());
        assert_eq!(read(&[uid.clone(), uid]), Err(SubjectError::InvalidUid));
    }
}
