//! `limitedResources` of the ResourceQuota admission plugin: what may be consumed only where a quota covers it.

use serde::Deserialize;
use serde_json::Value;

use super::{Evaluator, Quota, Scope};
use crate::amounts::Amounts;

/// One entry of `limitedResources`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LimitedResource {
    #[serde(default)]
    api_group: String,
    resource: String,
    /// Parts of the names of limited quota resources.
    #[serde(default)]
    match_contains: Vec<String>,
    #[serde(default)]
    match_scopes: Vec<Scope>,
}

impl LimitedResource {
    /// The limited names in an object's usage that no quota for the object has.
    pub fn uncovered_names<'a>(
        &self,
        kind: &Evaluator,
        object: &Value,
        usage: &'a Amounts,
        quotas: &[Quota],
    ) -> Vec<&'a str> {
        if Evaluator::of(&self.api_group, &self.resource).as_ref() != Some(kind) {
            return Vec::new();
        }

        let mut uncovered = Vec::new();
        for (name, amount) in usage {
            if amount.is_zero() || !self.match_contains.iter().any(|part| name.contains(part.as_str())) {
                continue;
            }
            let is_covered = quotas
                .iter()
                .any(|quota| quota.hard.contains_key(name) && quota.matches_scopes(kind, object));
            if !is_covered {
                uncovered.push(name.as_str());
            }
        }
        uncovered
    }

    /// The limited scopes that an object is in, without being in a quota's scope of the same name. As upstream, `resource`
    /// does not matter here.
    pub fn uncovered_scopes(&self, kind: &Evaluator, object: &Value, quotas: &[Quota]) -> Vec<&Scope> {
        let is_covered = |limited: &Scope| {
            let mut scopes = quotas.iter().flat_map(|quota| &quota.scopes);
            scopes.any(|scope| scope.name == limited.name && kind.matches_scope(scope, object))
        };
        self.match_scopes
            .iter()
            .filter(|scope| kind.matches_scope(scope, object) && !is_covered(scope))
            .collect()
    }
}
