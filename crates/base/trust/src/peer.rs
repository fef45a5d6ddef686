//! The certificates of a client, for as long as its connection is open.
//!
//! A connection outlives certificates and CA bundles, so the verdict of its handshake is not enough. Upstream verifies the
//! chain for every request. The same outcome is cheaper here, since a verdict is kept for as long as it cannot change.

use std::sync::{Arc, Mutex, PoisonError};

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::certificate::Purpose;
use crate::chain::{Roots, Validity};

/// The chain that a client presented in its handshake. Call [`ClientChain::verify`] for every request.
#[derive(Debug)]
pub struct ClientChain {
    certificates: Vec<CertificateDer<'static>>,
    /// The latest, for each of the bundles that it was last verified against.
    verdicts: Mutex<Vec<Verdict>>,
}

/// A server has a bundle for users and one for front proxies.
const MAX_VERDICTS: usize = 2;

#[derive(Debug)]
struct Verdict {
    roots: Arc<Roots>,
    holds: Validity,
    outcome: Result<(), CertificateError>,
}

impl ClientChain {
    /// The leaf comes first. `None` if the client presented nothing.
    pub fn new(presented: Option<&[CertificateDer<'static>]>) -> Option<ClientChain> {
        match presented? {
            [] => None,
            certificates => {
                Some(ClientChain { certificates: certificates.to_vec(), verdicts: Mutex::default() })
            }
        }
    }

    /// The client's own certificate, which proves nothing until the chain is verified.
    pub fn leaf(&self) -> &CertificateDer<'static> {
        &self.certificates[0]
    }

    /// Checks that `roots` vouch for the client now, and returns the last second in which they are sure to.
    pub fn verify(&self, roots: &Arc<Roots>, now: UnixTime) -> Result<UnixTime, CertificateError> {
        let mut verdicts = self.verdicts.lock().unwrap_or_else(PoisonError::into_inner);
        let known = verdicts.iter().position(|verdict| Arc::ptr_eq(&verdict.roots, roots));
        let verdict = match known.map(|position| verdicts.remove(position)) {
            Some(verdict) if verdict.holds.contains(&now) => verdict,
            _ => self.evaluate(roots, now),
        };

        let outcome = verdict.outcome.clone().map(|()| *verdict.holds.end());
        verdicts.truncate(MAX_VERDICTS - 1);
        verdicts.insert(0, verdict);
        outcome
    }

    fn evaluate(&self, roots: &Arc<Roots>, now: UnixTime) -> Verdict {
        let (holds, outcome) = match roots.verify(self.leaf(), &self.certificates[1..], Purpose::Client, now)
        {
            Ok((_, validity)) => (validity, Ok(())),
            // A certificate may become valid in the next second.
            Err(error) => (now..=now, Err(error)),
        };
        Verdict { roots: roots.clone(), holds, outcome }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::tests::{Authority, start_of};

    fn roots_of(authorities: &[&Authority]) -> Arc<Roots> {
        let certificates: Vec<_> = authorities.iter().map(|authority| authority.der.clone()).collect();
        Arc::new(Roots::new(&certificates).expect("CAs"))
    }

    #[test]
    fn a_client_is_trusted_until_any_certificate_of_its_chain_expires() {
        for [root, intermediate, leaf] in [[2040, 2050, 2050], [2050, 2040, 2050], [2050, 2050, 2040]] {
            let root = Authority::new("root", root, None);
            let intermediate = Authority::new("intermediate", intermediate, Some(&root));
            let leaf = Authority::new("ann", leaf, Some(&intermediate));
            let chain = ClientChain::new(Some(&[leaf.der, intermediate.der])).expect("a chain");
            let roots = roots_of(&[&root]);

            assert_eq!(chain.verify(&roots, start_of(2030)), Ok(start_of(2040)));
            assert_eq!(chain.verify(&roots, start_of(2040)), Ok(start_of(2040)));
            assert!(chain.verify(&roots, start_of(2041)).is_err());
        }
    }

    #[test]
    fn a_client_outlives_its_ca_only_if_that_was_renewed() {
        let root = Authority::new("root", 2040, None);
        let leaf = Authority::new("ann", 2060, Some(&root));
        let chain = ClientChain::new(Some(&[leaf.der])).expect("a chain");
        let both = roots_of(&[&root, &root.renew("root", 2050)]);

        assert_eq!(chain.verify(&both, start_of(2030)), Ok(start_of(2040)));
        assert_eq!(chain.verify(&both, start_of(2041)), Ok(start_of(2050)));

        let replaced = roots_of(&[&Authority::new("root", 2050, None)]);
        assert_eq!(chain.verify(&replaced, start_of(2041)), Err(CertificateError::UnknownIssuer));
    }
}
