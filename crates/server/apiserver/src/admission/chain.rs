//! The admission chain: built-in plugins first, then policies and webhooks.
//!
//! Mutating admission sees the object before validation; validating admission sees what would be stored.

use std::sync::Arc;

use api_machinery::apply::{self, Tracked};
use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use tokio::time::Instant;

use crate::admission::dns_egress::DnsEgressCheck;
use crate::admission::webhooks::{self, DynamicAdmission, Mutation};
use crate::call::AdmissionAttributes;
use crate::call::decode;
use crate::types::Gate;
use crate::types::metrics::{AdmissionPhase, AdmissionStep};

/// The built-in admission plugins, followed by policies and webhooks.
pub struct AdmissionChain {
    pub plugins: Arc<dyn Gate>,
    pub dynamic: DynamicAdmission,
    /// Set where the DNS server is built in and another program may enforce NetworkPolicies.
    pub dns_egress: Option<DnsEgressCheck>,
}

impl AdmissionChain {
    /// Like [`AdmissionChain::mutate`], for an object whose `managedFields` are kept apart as text. They are decoded only for
    /// webhooks and policies, which may also change them.
    pub async fn mutate_tracked(
        &self,
        admission: &AdmissionAttributes<'_>,
        object: &mut Value,
        managed_fields: &mut Tracked,
        warnings: &mut Vec<String>,
    ) -> Result<bool, ApiError> {
        let admission = self.show_managed_fields(admission, object, managed_fields)?;
        let shown = object["metadata"].get("managedFields").cloned();
        let is_changed = self.mutate(&admission, Some(object), warnings).await?;

        let returned = meta::metadata_mut(object).remove("managedFields");
        if is_changed && returned != shown {
            match apply::track_replaced(admission.old, returned.unwrap_or_default().array_or_empty()) {
                Ok(replaced) => *managed_fields = replaced,
                Err(error) => warnings.push(format!(
                    ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated \
                     mutating admission controller; please fix your requests: {error}"
                )),
            }
        }
        Ok(is_changed)
    }

    /// Like [`AdmissionChain::validate`], for an object whose `managedFields` are kept apart as text.
    pub async fn validate_tracked(
        &self,
        admission: &AdmissionAttributes<'_>,
        object: &mut Value,
        managed_fields: &Tracked,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let admission = self.show_managed_fields(admission, object, managed_fields)?;
        self.validate(&admission, Some(object), warnings).await?;
        meta::metadata_mut(object).remove("managedFields");
        Ok(())
    }

    /// Adds `managedFields` to an object if a webhook or policy may match. Otherwise the returned attributes skip those.
    fn show_managed_fields<'a>(
        &self,
        admission: &AdmissionAttributes<'a>,
        object: &mut Value,
        managed_fields: &Tracked,
    ) -> Result<AdmissionAttributes<'a>, ApiError> {
        let may_match = self.dynamic.may_match_object(admission, Some(object));
        if may_match {
            decode::insert_managed_fields(object, managed_fields)?;
        }
        Ok(AdmissionAttributes { built_in_only: !may_match, ..*admission })
    }

    /// Mutating admission. Returns whether a webhook or policy changed the object; server-owned fields must then be
    /// reset.
    pub async fn mutate(
        &self,
        admission: &AdmissionAttributes<'_>,
        object: Option<&mut Value>,
        warnings: &mut Vec<String>,
    ) -> Result<bool, ApiError> {
        let started = Instant::now();
        let result = self.run_mutating(admission, object, warnings).await;

        let step = AdmissionStep { operation: admission.operation, phase: AdmissionPhase::Mutating };
        step.record(result.is_err(), started);
        result
    }

    async fn run_mutating(
        &self,
        admission: &AdmissionAttributes<'_>,
        mut object: Option<&mut Value>,
        warnings: &mut Vec<String>,
    ) -> Result<bool, ApiError> {
        warnings.extend(self.plugins.admit(&mut admission.request(object.as_deref_mut())).await?);
        let Some(mut mutation) = Mutation::of(&self.dynamic, admission)? else { return Ok(false) };

        // Boxed: the future is large, and most writes match no webhook.
        let dynamic_admission = async {
            let changed = mutation.run_first_round(&mut object, warnings).await?;
            if changed {
                // The plugins have not seen this object. As with upstream's `reinvoker`, there is no third round.
                warnings.extend(self.plugins.admit(&mut admission.request(object.as_deref_mut())).await?);
                mutation.reinvoke(&mut object, warnings).await?;
            }
            Ok(changed)
        };
        Box::pin(dynamic_admission).await
    }

    pub async fn validate(
        &self,
        admission: &AdmissionAttributes<'_>,
        mut object: Option<&mut Value>,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let started = Instant::now();
        let validating = async {
            warnings.extend(self.plugins.validate(&admission.request(object.as_deref_mut())).await?);
            if let Some(check) = &self.dns_egress {
                warnings.extend(check.warning(&admission.request(object.as_deref_mut())).await?);
            }
            webhooks::validate(&self.dynamic, admission, object.as_deref(), warnings).await
        };
        let result = validating.await;

        let step = AdmissionStep { operation: admission.operation, phase: AdmissionPhase::Validating };
        step.record(result.is_err(), started);
        result
    }
}
