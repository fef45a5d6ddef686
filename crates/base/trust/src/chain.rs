//! Finds a valid path from a peer's certificate to a trusted one, with the outcome of Go's `Certificate.Verify`.

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName};
use x509_parser::prelude::{NameConstraints, ParsedExtension, X509Certificate, X509Version};

use crate::certificate::{Purpose, Violation, alternative_names, decode, extensions, validate};
use crate::names;
use crate::signature::{SignatureError, verify_certificate_signature};

/// The issuers that one verification tries, and the comparisons of names for one CA. Both are Go's limits.
const MAX_CANDIDATES: usize = 100;
const MAX_NAME_COMPARISONS: usize = 250_000;
/// The content of the OID 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0];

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

    /// Returns the decoded leaf.
    pub(crate) fn verify<'a>(
        &self,
        leaf_der: &'a [u8],
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<X509Certificate<'a>, CertificateError> {
        let leaf = decode(leaf_der)?;
        validate(&leaf, purpose, now)?;
        if self.contains(leaf_der) {
            return Ok(leaf);
        }

        let intermediates = intermediates.iter().map(|der| decode(der)).collect::<Result<Vec<_>, _>>()?;
        let mut search =
            PathSearch { roots: self, intermediates: &intermediates, purpose, now, candidates: 0 };
        search.complete(&[&leaf])?;
        Ok(leaf)
    }
}

/// The leaf and the intermediates above it, in that order. Never empty.
type Path<'a> = [&'a X509Certificate<'a>];

struct PathSearch<'a> {
    roots: &'a Roots,
    intermediates: &'a [X509Certificate<'a>],
    purpose: Purpose,
    now: UnixTime,
    candidates: usize,
}

impl PathSearch<'_> {
    /// Succeeds if the path can be continued to a root. Renewed and cross-signed CAs share a name, so all are tried.
    fn complete(&mut self, path: &Path<'_>) -> Result<(), CertificateError> {
        let issuer_name = path[path.len() - 1].issuer().as_raw();
        let mut failures = Vec::new();

        let roots = self.roots;
        for (subject, root) in roots.subjects.iter().zip(&roots.certificates) {
            if subject.as_ref() != issuer_name {
                continue;
            }
            self.count_candidate()?;
            match self.check_issuer(&decode(root)?, path) {
                Ok(()) => return check_policies(path),
                Err(error) => failures.push(error),
            }
        }

        for issuer in self.intermediates {
            // Older versions cannot say whether they are a CA, which is acceptable only for a root.
            if issuer.subject().as_raw() != issuer_name
                || issuer.version() != X509Version::V3
                || is_in_path(issuer, path)
            {
                continue;
            }
            self.count_candidate()?;
            // From the root down, so that no time is spent on a key that a stranger chose.
            let longer_path = [path, &[issuer]].concat();
            match self.complete(&longer_path).and_then(|()| self.check_issuer(issuer, path)) {
                Ok(()) => return Ok(()),
                Err(error) => failures.push(error),
            }
        }

        let specific = failures.into_iter().find(|error| *error != CertificateError::UnknownIssuer);
        Err(specific.unwrap_or(CertificateError::UnknownIssuer))
    }

    fn count_candidate(&mut self) -> Result<(), Violation> {
        self.candidates += 1;
        if self.candidates > MAX_CANDIDATES { Err(Violation::TooComplex) } else { Ok(()) }
    }

    /// Checks that `issuer` signed the last certificate of the path, and may vouch for all of it.
    fn check_issuer(&self, issuer: &X509Certificate<'_>, path: &Path<'_>) -> Result<(), CertificateError> {
        match verify_certificate_signature(path[path.len() - 1], issuer.public_key()) {
            Ok(()) => {}
            // Another CA of the same name.
            Err(SignatureError::Mismatch) => return Err(CertificateError::UnknownIssuer),
            Err(SignatureError::Unsupported) => return Err(Violation::UnsupportedSignature.into()),
        }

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

fn is_in_path(candidate: &X509Certificate<'_>, path: &Path<'_>) -> bool {
    path.iter().any(|member| {
        member.subject().as_raw() == candidate.subject().as_raw()
            && member.public_key().raw == candidate.public_key().raw
    })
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

/// Policies matter only under `requireExplicitPolicy`. This is stricter than Go there: it follows no policy mappings.
fn check_policies(path: &Path<'_>) -> Result<(), CertificateError> {
    let mut is_required = false;
    let mut has_mappings = false;
    let mut allows_any_policy = true;
    let mut policies = vec![Vec::new(); path.len()];
    for (height, certificate) in path.iter().enumerate() {
        for extension in extensions(certificate) {
            match extension {
                ParsedExtension::PolicyConstraints(constraints) => {
                    is_required |=
                        constraints.require_explicit_policy.is_some_and(|skipped| skipped as usize <= height);
                }
                ParsedExtension::PolicyMappings(_) => has_mappings = true,
                ParsedExtension::InhibitAnyPolicy(_) => allows_any_policy = false,
                ParsedExtension::CertificatePolicies(listed) => {
                    policies[height].extend(listed.iter().map(|policy| policy.policy_id.as_bytes()));
                }
                _ => {}
            }
        }
    }
    if !is_required {
        return Ok(());
    }

    if allows_any_policy {
        policies.retain(|listed| !listed.contains(&ANY_POLICY));
    }
    let has_common_policy = policies.first().is_none_or(|first| {
        let mut candidates = first.iter().filter(|policy| **policy != ANY_POLICY).take(MAX_CANDIDATES);
        candidates.any(|policy| policies.iter().all(|listed| listed.contains(policy)))
    });
    if has_common_policy && !has_mappings { Ok(()) } else { Err(Violation::NoCommonPolicy.into()) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    #[test]
    fn many_cas_of_one_name_end_the_search() {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let mut certificates = Vec::new();
        for _ in 0..120 {
            let key = KeyPair::generate().expect("a key");
            certificates.push(params.self_signed(&key).expect("a certificate").der().clone());
        }

        let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
        let verified = Roots::default().verify(&certificates[0], &certificates[1..], Purpose::Client, now);
        assert!(format!("{:?}", verified.err()).contains("TooComplex"));
    }
}
