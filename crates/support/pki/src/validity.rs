//! Reads the times in certificates.

use jiff::Timestamp;
use x509_parser::time::ASN1Time;

/// A certificate's `notBefore` or `notAfter`. RFC 5280's "no expiry" is the last second of the year 9999, which is a day
/// beyond what a `Timestamp` holds, so later times become the latest that it does.
pub fn certificate_time(time: ASN1Time) -> Timestamp {
    let second = time.timestamp().clamp(Timestamp::MIN.as_second(), Timestamp::MAX.as_second());
    Timestamp::from_second(second).expect("it is within the range")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use crate::rotation::CertificateInfo;

    #[test]
    fn a_certificate_may_have_no_expiry() {
        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(9999, 12, 31) + Duration::from_secs(86_399);
        let certificate = params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
            .expect("a certificate");

        let info = CertificateInfo::of(certificate.der()).expect("it is well formed");
        assert_eq!(info.not_after.to_string(), "9999-12-30T22:00:00Z");
    }
}
