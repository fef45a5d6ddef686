//! Certificate policies (RFC 5280, section 6.1).
//!
//! Kubernetes asks for no particular policy, so it only matters whether any is left at the leaf. The deepest level of
//! the RFC's policy tree is enough to tell, and a set stands for it here.

use std::collections::BTreeSet;

use x509_parser::prelude::{ParsedExtension, PolicyMapping, X509Certificate};

use crate::certificate::{Violation, extensions};

/// The content of the OID 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0];

type Policies<'a> = BTreeSet<&'a [u8]>;

/// For each restriction, how many further certificates are exempt from it.
#[derive(Clone, Copy)]
struct Exemptions {
    explicit_policy: u32,
    no_mapping: u32,
    no_any_policy: u32,
}

impl Exemptions {
    const UNLIMITED: Self = Self { explicit_policy: u32::MAX, no_mapping: u32::MAX, no_any_policy: u32::MAX };

    fn count_down(&mut self) {
        for left in [&mut self.explicit_policy, &mut self.no_mapping, &mut self.no_any_policy] {
            *left = left.saturating_sub(1);
        }
    }

    fn restrict(&mut self, other: Self) {
        self.explicit_policy = self.explicit_policy.min(other.explicit_policy);
        self.no_mapping = self.no_mapping.min(other.no_mapping);
        self.no_any_policy = self.no_any_policy.min(other.no_any_policy);
    }
}

/// What one certificate says about policies.
struct Statement<'a> {
    policies: Policies<'a>,
    mappings: &'a [PolicyMapping<'a>],
    exemptions: Exemptions,
}

impl<'a> Statement<'a> {
    fn of(certificate: &'a X509Certificate<'a>) -> Self {
        let mut statement =
            Self { policies: Policies::new(), mappings: &[], exemptions: Exemptions::UNLIMITED };
        for extension in extensions(certificate) {
            match extension {
                ParsedExtension::CertificatePolicies(listed) => {
                    statement.policies.extend(listed.iter().map(|policy| policy.policy_id.as_bytes()));
                }
                ParsedExtension::PolicyMappings(listed) => statement.mappings = &listed.mappings,
                ParsedExtension::PolicyConstraints(limits) => {
                    statement.exemptions.explicit_policy = limits.require_explicit_policy.unwrap_or(u32::MAX);
                    statement.exemptions.no_mapping = limits.inhibit_policy_mapping.unwrap_or(u32::MAX);
                }
                ParsedExtension::InhibitAnyPolicy(limit) => {
                    statement.exemptions.no_any_policy = limit.skip_certs
                }
                _ => {}
            }
        }
        statement
    }
}

/// Checks the leaf and the intermediates above it. The root's statements do not count.
pub(crate) fn check_policies(path: &[&X509Certificate<'_>]) -> Result<(), Violation> {
    let mut valid = Policies::new();
    valid.insert(ANY_POLICY);
    let mut exemptions = Exemptions::UNLIMITED;
    // After a certificate without policies, Go no longer looks at mappings.
    let mut all_have_policies = true;

    for (height, certificate) in path.iter().enumerate().rev() {
        let statement = Statement::of(certificate);
        let is_leaf = height == 0;
        // A CA that only changes its key does not count as a step.
        let is_rollover = !is_leaf && certificate.issuer().as_raw() == certificate.subject().as_raw();

        all_have_policies &= !statement.policies.is_empty();
        valid = narrow(valid, statement.policies, exemptions.no_any_policy > 0 || is_rollover);
        if !is_leaf && all_have_policies {
            apply_mappings(&mut valid, statement.mappings, exemptions.no_mapping > 0)?;
        }

        if !is_rollover {
            exemptions.count_down();
        }
        exemptions.restrict(statement.exemptions);
    }

    if valid.is_empty() && exemptions.explicit_policy == 0 { Err(Violation::NoCommonPolicy) } else { Ok(()) }
}

/// The policies that are still valid below a certificate that lists `listed`.
fn narrow<'a>(valid: Policies<'a>, mut listed: Policies<'a>, may_list_any: bool) -> Policies<'a> {
    let lists_any = listed.remove(ANY_POLICY) && may_list_any;
    if !valid.contains(ANY_POLICY) {
        listed.retain(|policy| valid.contains(policy));
    }
    if lists_any {
        listed.extend(valid);
    }
    listed
}

/// Replaces each mapped policy by its equivalents, or by nothing if a CA above forbids mapping.
fn apply_mappings<'a>(
    valid: &mut Policies<'a>,
    mappings: &'a [PolicyMapping<'a>],
    is_allowed: bool,
) -> Result<(), Violation> {
    let mut equivalents = Vec::new();
    if is_allowed {
        for mapping in mappings {
            let from = mapping.issuer_domain_policy.as_bytes();
            let to = mapping.subject_domain_policy.as_bytes();
            if from == ANY_POLICY || to == ANY_POLICY {
                return Err(Violation::MapsAnyPolicy);
            }
            if valid.contains(from) || valid.contains(ANY_POLICY) {
                equivalents.push(to);
            }
        }
    }

    for mapping in mappings {
        valid.remove(mapping.issuer_domain_policy.as_bytes());
    }
    valid.extend(equivalents);
    Ok(())
}
