//! One certificate, and the rules that need no other.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, OtherError};
use x509_parser::oid_registry as oids;
use x509_parser::prelude::{
    ASN1Time, FromDer as _, GeneralName, ParsedExtension, X509Certificate, X509Extension, X509Version,
};

use crate::{encoding, names};

/// An extended key usage that lists nothing. Go treats it like none.
const EMPTY_SEQUENCE: &[u8] = &[0x30, 0];

/// What the peer uses its certificate for.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Server,
    Client,
}

/// The reasons for which rustls has no error with a readable message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Violation {
    #[error("negative serial number")]
    NegativeSerialNumber,
    #[error("unhandled critical extension {0}")]
    UnhandledCriticalExtension(String),
    #[error("certificate specifies an incompatible key usage")]
    IncompatibleKeyUsage,
    #[error("certificate is not authorized to sign other certificates")]
    IssuerIsNotCa,
    #[error("too many intermediates for path length constraint")]
    TooManyIntermediates,
    #[error("a root or intermediate certificate is not authorized to sign for this name: {0:?}")]
    NameNotPermitted(String),
    #[error("a CA requires a certificate policy that the whole chain shares")]
    NoCommonPolicy,
    #[error("a CA maps a certificate policy to or from anyPolicy")]
    MapsAnyPolicy,
    #[error("certificate is signed with an insecure or unsupported algorithm, or by an unknown authority")]
    UnsupportedSignature,
    #[error("the chain has too many possible issuers or name constraints")]
    TooComplex,
}

impl From<Violation> for CertificateError {
    fn from(violation: Violation) -> Self {
        CertificateError::Other(OtherError(Arc::new(violation)))
    }
}

pub(crate) fn decode(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding),
    }
}

/// Go does not read the extensions of a certificate whose version has none.
fn raw_extensions<'a>(certificate: &'a X509Certificate<'a>) -> &'a [X509Extension<'a>] {
    if certificate.version() == X509Version::V3 { certificate.extensions() } else { &[] }
}

pub(crate) fn extensions<'a>(
    certificate: &'a X509Certificate<'a>,
) -> impl Iterator<Item = &'a ParsedExtension<'a>> {
    raw_extensions(certificate).iter().map(X509Extension::parsed_extension)
}

pub(crate) fn alternative_names<'a>(certificate: &'a X509Certificate<'a>) -> &'a [GeneralName<'a>] {
    for extension in extensions(certificate) {
        if let ParsedExtension::SubjectAlternativeName(names) = extension {
            return &names.general_names;
        }
    }
    &[]
}

/// The checks for every certificate of a chain. Unlike RFC 5280, Go applies them to the root too.
pub(crate) fn validate(
    certificate: &X509Certificate<'_>,
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let version = certificate.version();
    let has_valid_version = matches!(version, X509Version::V1 | X509Version::V2 | X509Version::V3);
    if !has_valid_version || !encoding::is_strict(certificate.as_raw(), version == X509Version::V3) {
        return Err(CertificateError::BadEncoding);
    }
    if certificate.raw_serial().first().is_some_and(|byte| byte & 0x80 != 0) {
        return Err(Violation::NegativeSerialNumber.into());
    }

    let mut seen = BTreeSet::new();
    for extension in raw_extensions(certificate) {
        if !seen.insert(extension.oid.as_bytes()) {
            return Err(CertificateError::BadEncoding);
        }
        validate_extension(extension, purpose)?;
    }

    let (not_before, not_after) = validity(certificate).into_inner();
    if now < not_before {
        return Err(CertificateError::NotValidYetContext { time: now, not_before });
    }
    if now > not_after {
        return Err(CertificateError::ExpiredContext { time: now, not_after });
    }
    Ok(())
}

pub(crate) fn validity(certificate: &X509Certificate<'_>) -> RangeInclusive<UnixTime> {
    unix_time(certificate.validity().not_before)..=unix_time(certificate.validity().not_after)
}

fn unix_time(time: ASN1Time) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(time.timestamp().try_into().unwrap_or(0)))
}

fn validate_extension(extension: &X509Extension<'_>, purpose: Purpose) -> Result<(), CertificateError> {
    // Skipping one of these would lift a restriction.
    let must_be_readable = [
        oids::OID_X509_EXT_BASIC_CONSTRAINTS,
        oids::OID_X509_EXT_EXTENDED_KEY_USAGE,
        oids::OID_X509_EXT_INHIBIT_ANY_POLICY,
        oids::OID_X509_EXT_KEY_USAGE,
        oids::OID_X509_EXT_NAME_CONSTRAINTS,
        oids::OID_X509_EXT_POLICY_CONSTRAINTS,
        oids::OID_X509_EXT_POLICY_MAPPINGS,
        oids::OID_X509_EXT_SUBJECT_ALT_NAME,
    ];

    let is_understood = match extension.parsed_extension() {
        ParsedExtension::ExtendedKeyUsage(usage) => {
            let is_listed = match purpose {
                Purpose::Server => usage.server_auth,
                Purpose::Client => usage.client_auth,
            };
            if !is_listed && !usage.any && extension.value != EMPTY_SEQUENCE {
                return Err(Violation::IncompatibleKeyUsage.into());
            }
            true
        }
        ParsedExtension::SubjectAlternativeName(alternatives) => {
            if alternatives.general_names.iter().any(names::is_malformed) {
                return Err(CertificateError::BadEncoding);
            }
            alternatives.general_names.iter().any(names::is_supported)
        }
        ParsedExtension::NameConstraints(constraints) => {
            if !names::are_well_formed(constraints, extension.value) {
                return Err(CertificateError::BadEncoding);
            }
            names::bases(constraints).all(names::is_supported)
        }
        ParsedExtension::BasicConstraints(_)
        | ParsedExtension::CertificatePolicies(_)
        | ParsedExtension::CRLDistributionPoints(_)
        | ParsedExtension::InhibitAnyPolicy(_)
        | ParsedExtension::KeyUsage(_)
        | ParsedExtension::PolicyConstraints(_)
        | ParsedExtension::PolicyMappings(_) => true,
        _ if must_be_readable.contains(&extension.oid) => return Err(CertificateError::BadEncoding),
        _ => false,
    };

    if extension.critical && !is_understood {
        return Err(Violation::UnhandledCriticalExtension(extension.oid.to_id_string()).into());
    }
    Ok(())
}
