//! Finds a valid path from a peer's certificate to a trusted one, with the outcome of Go's `Certificate.Verify`.

use std::ops::RangeInclusive;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName};
use x509_parser::prelude::{NameConstraints, ParsedExtension, X509Certificate, X509Version};

use crate::certificate::{Purpose, Violation, alternative_names, decode, extensions, validate, validity};
use crate::names;
use crate::policies::check_policies;
use crate::signature::{SignatureError, verify_certificate_signature};

/// The signatures that one verification checks, and the comparisons of names for one CA. Both are Go's limits.
const MAX_SIGNATURES: usize = 100;
const MAX_NAME_COMPARISONS: usize = 250_000;
/// How often one verification tries to extend a path.
const MAX_STEPS: usize = 100;
/// The leaf's position among the certificates of a search.
const LEAF: usize = 0;

/// The time in which all certificates of a path are valid, the root included.
pub(crate) type Validity = RangeInclusive<UnixTime>;

/// Trusted certificates, as a rustls verifier of servers or of clients. A client may present no certificate.
#[derive(Debug, Default)]
pub struct Roots {
    certificates: Vec<CertificateDer<'static>>,
    /// In the same order.
    pub(crate) subjects: Vec<DistinguishedName>,
}

impl Roots {
    /// Fails if there is no certificate, or one is malformed.
    pub fn new(certificates: &[CertificateDer<'_>]) -> Result<Roots, rustls::Error> {
        if certificates.is_empty() {
            return Err(rustls::Error::General("the CA bundle holds no certificate".to_owned()));
        }

        let mut roots = Roots::default();
        for certificate in certificates {
            roots.add(certificate)?;
        }
        Ok(roots)
    }

    /// Trusts a further certificate, unless it is malformed.
    pub fn add(&mut self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        if !self.contains(certificate) {
            self.subjects.push(decode(certificate)?.subject().as_raw().to_vec().into());
            self.certificates.push(certificate.clone().into_owned());
        }
        Ok(())
    }

    /// Whether nothing is trusted.
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }

    fn contains(&self, der: &[u8]) -> bool {
        self.certificates.iter().any(|certificate| certificate.as_ref() == der)
    }

    /// Returns the decoded leaf, and how long the path that was found is valid.
    pub(crate) fn verify<'a>(
        &self,
        leaf_der: &'a [u8],
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(X509Certificate<'a>, Validity), CertificateError> {
        let leaf = decode(leaf_der)?;
        validate(&leaf, purpose, now)?;
        if self.contains(leaf_der) {
            let validity = validity(&leaf);
            return Ok((leaf, validity));
        }

        let intermediates = intermediates.iter().map(|der| decode(der)).collect::<Result<Vec<_>, _>>()?;
        let mut certificates = vec![&leaf];
        // Older versions cannot say whether they are a CA, which is acceptable only for a root.
        certificates.extend(intermediates.iter().filter(|issuer| issuer.version() == X509Version::V3));
        let first_root = certificates.len();
        let roots = self.named_as_issuers(&certificates)?;
        certificates.extend(&roots);

        let search = PathSearch { certificates, first_root, links: Vec::new(), purpose, now, steps: 0 };
        let validity = search.run()?;
        Ok((leaf, validity))
    }

    fn named_as_issuers(&self, presented: &Path<'_>) -> Result<Vec<X509Certificate<'_>>, CertificateError> {
        let mut roots = Vec::new();
        for (subject, root) in self.subjects.iter().zip(&self.certificates) {
            if presented.iter().any(|certificate| certificate.issuer().as_raw() == subject.as_ref()) {
                roots.push(decode(root)?);
            }
        }
        Ok(roots)
    }
}

/// The leaf and the intermediates above it, in that order. Never empty.
type Path<'a> = [&'a X509Certificate<'a>];

/// A valid signature, by the positions of the two certificates.
#[derive(Clone, Copy)]
struct Link {
    issuer: usize,
    subject: usize,
}

struct PathSearch<'a> {
    /// The leaf, the intermediates, and the roots that any of them names as its issuer.
    certificates: Vec<&'a X509Certificate<'a>>,
    first_root: usize,
    links: Vec<Link>,
    purpose: Purpose,
    now: UnixTime,
    steps: usize,
}

impl<'a> PathSearch<'a> {
    /// Checks signatures from the roots down, so that no time is spent on a key that a stranger chose, until a valid path
    /// reaches the leaf. Renewed and cross-signed CAs share a name, so all are tried.
    fn run(mut self) -> Result<Validity, CertificateError> {
        let mut issuers: Vec<usize> = (self.first_root..self.certificates.len()).collect();
        let mut signatures = 0;
        let mut failure = CertificateError::UnknownIssuer;

        let mut next = 0;
        while let Some(&issuer) = issuers.get(next) {
            next += 1;
            let authority = self.certificates[issuer];
            for subject in 0..self.first_root {
                let certificate = self.certificates[subject];
                if certificate.issuer().as_raw() != authority.subject().as_raw()
                    || is_same_entity(certificate, authority)
                {
                    continue;
                }

                signatures += 1;
                if signatures > MAX_SIGNATURES {
                    return Err(Violation::TooComplex.into());
                }

                match verify_certificate_signature(certificate, authority.public_key()) {
                    Ok(()) => self.links.push(Link { issuer, subject }),
                    // Another CA of the same name.
                    Err(SignatureError::Mismatch) => continue,
                    Err(SignatureError::Unsupported) => {
                        keep_specific(&mut failure, Violation::UnsupportedSignature.into());
                        continue;
                    }
                }

                if subject != LEAF && !issuers.contains(&subject) {
                    issuers.push(subject);
                }
                match self.complete(&[self.certificates[LEAF]], LEAF) {
                    Ok(validity) => return Ok(validity),
                    Err(error) => keep_specific(&mut failure, error),
                }
            }
        }
        Err(failure)
    }

    /// Continues a path, whose last certificate has the position `last`, along the known links to a root.
    fn complete(&mut self, path: &Path<'a>, last: usize) -> Result<Validity, CertificateError> {
        let mut failure = CertificateError::UnknownIssuer;
        for link in self.links.clone() {
            let issuer = self.certificates[link.issuer];
            if link.subject != last || path.iter().any(|member| is_same_entity(member, issuer)) {
                continue;
            }
            self.steps += 1;
            if self.steps > MAX_STEPS {
                return Err(Violation::TooComplex.into());
            }

            match self.extend(path, link.issuer) {
                Ok(validity) => return Ok(validity),
                Err(error) => keep_specific(&mut failure, error),
            }
        }
        Err(failure)
    }

    fn extend(&mut self, path: &Path<'a>, position: usize) -> Result<Validity, CertificateError> {
        let issuer = self.certificates[position];
        self.check_issuer(issuer, path)?;

        let longer_path = [path, &[issuer]].concat();
        if position < self.first_root {
            return self.complete(&longer_path, position);
        }
        check_policies(path)?;
        Ok(common_validity(&longer_path))
    }

    /// Checks that `issuer`, which signed the last certificate of the path, may vouch for all of it.
    fn check_issuer(&self, issuer: &X509Certificate<'_>, path: &Path<'_>) -> Result<(), CertificateError> {
        validate(issuer, self.purpose, self.now)?;
        if issuer.version() == X509Version::V3 && !issuer.is_ca() {
            return Err(Violation::IssuerIsNotCa.into());
        }

        let intermediates = path.len() - 1;
        for extension in extensions(issuer) {
            match extension {
                ParsedExtension::KeyUsage(usage) if usage.flags != 0 && !usage.key_cert_sign() => {
                    return Err(Violation::IssuerIsNotCa.into());
                }
                ParsedExtension::BasicConstraints(basic)
                    if basic.path_len_constraint.is_some_and(|limit| intermediates > limit as usize) =>
                {
                    return Err(Violation::TooManyIntermediates.into());
                }
                ParsedExtension::NameConstraints(constraints) => check_names(constraints, path)?,
                _ => {}
            }
        }
        Ok(())
    }
}

/// Keeps the first reason that says more than "unknown issuer".
fn keep_specific(failure: &mut CertificateError, error: CertificateError) {
    if *failure == CertificateError::UnknownIssuer {
        *failure = error;
    }
}

/// No entity is in a path twice (Go's `alreadyInChain`). So a self-signed certificate does not vouch for its own renewal.
fn is_same_entity(a: &X509Certificate<'_>, b: &X509Certificate<'_>) -> bool {
    a.subject().as_raw() == b.subject().as_raw()
        && a.public_key().raw == b.public_key().raw
        && alternative_names(a) == alternative_names(b)
}

fn common_validity(path: &Path<'_>) -> Validity {
    let mut common = validity(path[0]);
    for certificate in path {
        let own = validity(certificate);
        common = *common.start().max(own.start())..=*common.end().min(own.end());
    }
    common
}

fn check_names(constraints: &NameConstraints<'_>, path: &Path<'_>) -> Result<(), Violation> {
    let mut all_names = path.iter().flat_map(|certificate| alternative_names(certificate));
    if all_names.clone().count().saturating_mul(names::bases(constraints).count()) > MAX_NAME_COMPARISONS {
        return Err(Violation::TooComplex);
    }

    match all_names.find(|name| !names::is_permitted(name, constraints)) {
        Some(name) => Err(Violation::NameNotPermitted(names::describe(name))),
        None => Ok(()),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;

    /// A CA certificate and its key.
    pub(crate) struct Authority {
        params: CertificateParams,
        key: KeyPair,
        pub der: CertificateDer<'static>,
    }

    impl Authority {
        /// It ends when `last_year` begins, and is self-signed unless it has an issuer.
        pub(crate) fn new(name: &str, last_year: i32, issuer: Option<&Authority>) -> Authority {
            Authority::with_key(
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"),
                name,
                last_year,
                issuer,
            )
        }

        /// A self-signed one with the same name and key.
        pub(crate) fn renew(&self, name: &str, last_year: i32) -> Authority {
            Authority::with_key(
                KeyPair::from_pem(&self.key.serialize_pem()).expect("a key"),
                name,
                last_year,
                None,
            )
        }

        fn with_key(key: KeyPair, name: &str, last_year: i32, issuer: Option<&Authority>) -> Authority {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.not_after = date_time_ymd(last_year, 1, 1);
            let certificate = match issuer {
                Some(issuer) => params.signed_by(&key, &Issuer::from_params(&issuer.params, &issuer.key)),
                None => params.self_signed(&key),
            };
            Authority { der: certificate.expect("a certificate").der().clone(), params, key }
        }
    }

    pub(crate) fn start_of(year: i32) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(
            date_time_ymd(year, 1, 1).unix_timestamp().unsigned_abs(),
        ))
    }

    fn verify(
        leaf: &[u8],
        intermediates: &[CertificateDer<'_>],
        root: &Authority,
    ) -> Result<(), CertificateError> {
        let roots = Roots::new(std::slice::from_ref(&root.der)).expect("a CA");
        roots.verify(leaf, intermediates, Purpose::Client, start_of(2030)).map(drop)
    }

    #[test]
    fn many_cas_of_one_name_end_the_search() {
        let root = Authority::new("ca", 2040, None);
        let strangers: Vec<_> = (0..120).map(|_| Authority::new("ca", 2040, None).der).collect();

        let verified = verify(&strangers[0], &strangers[1..], &root);
        assert!(format!("{verified:?}").contains("TooComplex"), "{verified:?}");
    }

    #[test]
    fn rollovers_of_one_name_are_followed_in_any_order() {
        let mut authorities = vec![Authority::new("ca", 2040, None)];
        for _ in 0..6 {
            authorities.push(Authority::new("ca", 2040, authorities.last()));
        }
        let leaf = Authority::new("ann", 2040, authorities.last());

        let mut intermediates: Vec<_> =
            authorities[1..].iter().map(|authority| authority.der.clone()).collect();
        assert_eq!(verify(&leaf.der, &intermediates, &authorities[0]), Ok(()));
        intermediates.reverse();
        assert_eq!(verify(&leaf.der, &intermediates, &authorities[0]), Ok(()));
    }

    #[test]
    fn a_self_signed_certificate_does_not_vouch_for_its_renewal_but_a_ca_does_for_its_clients() {
        let root = Authority::new("ca", 2040, None);
        let renewed = root.renew("ca", 2050);
        let leaf = Authority::new("ann", 2040, Some(&renewed));

        assert_eq!(verify(&renewed.der, &[], &root), Err(CertificateError::UnknownIssuer));
        assert_eq!(verify(&leaf.der, std::slice::from_ref(&renewed.der), &root), Ok(()));
    }

    #[test]
    fn no_bit_of_a_certificate_can_be_flipped() {
        let root = Authority::new("ca", 2040, None);
        let leaf = Authority::new("ann", 2040, Some(&root));
        assert_eq!(verify(&leaf.der, &[], &root), Ok(()));

        for bit in 0..8 * leaf.der.len() {
            let mut damaged = leaf.der.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(verify(&damaged, &[], &root).is_err(), "byte {}, bit {}", bit / 8, bit % 8);
        }
    }
}
