//! What writes and reviews have to do with the records: a Node's deletion ends its certificates, a signed CSR starts one, and a
//! SubjectAccessReview refuses those that have ended.

use api_client::clients::{CERTIFICATE_ID_PREFIX, CREDENTIAL_ID_KEY};
use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pki::access::Standing;
use pod_rules::helm::CONTROL_PLANE_LABEL;
use serde_json::{Value, json};
use store::Txn;

use super::Access;
use super::records::{encode, key_of};
use crate::auth::authn::{ClientCertificate, usable_token_ids};
use crate::auth::authz::node::user_of_node;
use crate::storage::store_error;
use crate::storage::watch::CachedObject;
use crate::types::Lookup;

/// Whoever signs for another name could otherwise bring a revoked certificate back, by putting it into a CSR.
const CLIENT_SIGNERS: [&str; 2] =
    ["kubernetes.io/kube-apiserver-client", "kubernetes.io/kube-apiserver-client-kubelet"];
/// The limit on the tokens that a warning names.
const MAX_NAMED_TOKENS: usize = 10;

/// The client certificate that an update adds to a CSR.
pub(crate) struct IssuedCertificate(Box<ClientCertificate>);

impl Access {
    fn revokes_on_removal(&self, resource: &Resource, name: &str) -> bool {
        self.manages_node(resource) && self.own_node().is_none_or(|node| node.name != name)
    }

    fn manages_node(&self, resource: &Resource) -> bool {
        resource.group.is_empty() && resource.plural == "nodes" && self.is_managed()
    }

    /// Makes the transaction that removes a Node end its certificates too. That of any other object stays as it is.
    pub fn with_revocation(&self, mut txn: Txn, resource: &Resource, name: &str) -> Result<Txn, ApiError> {
        if !self.revokes_on_removal(resource, name) {
            return Ok(txn);
        }

        for user in [user_of_node(name), format!("skiff:node-network:{name}")] {
            let known = self.state.lock().record(&user).cloned().unwrap_or_default();
            txn = txn.put(key_of(&user), encode(known.after_removal(self.now())).map_err(store_error)?);
        }
        Ok(txn)
    }

    /// Tells whoever deletes a Node what could still let its machine in.
    pub async fn rejoin_warning(
        &self,
        lookup: &dyn Lookup,
        resource: &Resource,
        name: &str,
        deleted: &CachedObject,
    ) -> Result<Option<String>, ApiError> {
        if !self.manages_node(resource) {
            return Ok(None);
        }
        let is_server =
            deleted.shared_value().is_some_and(|node| meta::label(&node, CONTROL_PLANE_LABEL).is_some());
        if is_server || !self.revokes_on_removal(resource, name) {
            return Ok(Some(format!(
                "deleting node {name:?} does not shut its machine out, because a server has the cluster's keys"
            )));
        }

        let mut ids = usable_token_ids(lookup, self.clock.now()).await?;
        let unnamed = ids.len().saturating_sub(MAX_NAMED_TOKENS);
        ids.truncate(MAX_NAMED_TOKENS);
        if unnamed > 0 {
            ids.push(format!("and {unnamed} more"));
        }

        let start = format!(
            "deleting node {name:?} revokes its certificates; it can join again with the server token"
        );
        Ok(Some(if ids.is_empty() {
            start
        } else {
            format!("{start}, or with these tokens until `skiff token delete` ends them: {}", ids.join(", "))
        }))
    }

    /// `None` for any other update, of any kind, and if the requester's own certificate has ended since.
    pub fn issued_by_update(&self, new: &Value, old: &Value) -> Option<IssuedCertificate> {
        if new["apiVersion"] != "certificates.k8s.io/v1"
            || !CLIENT_SIGNERS.contains(&old.str_at("/spec/signerName"))
            || !old.str_at("/status/certificate").is_empty()
            || self.standing_of(old.str_at("/spec/username"), &old["spec"]["extra"]) != Standing::Valid
        {
            return None;
        }

        let chain = STANDARD.decode(new.str_at("/status/certificate")).ok()?;
        let leaf = trust::pem::blocks(&chain).next()?;
        let certificate = ClientCertificate::read(&leaf.into_contents().into())?;
        Some(IssuedCertificate(Box::new(certificate)))
    }

    /// Call it before the CSR is stored, since the requester connects as soon as it sees its certificate.
    pub async fn record_signed(&self, issued: IssuedCertificate) -> Result<(), ApiError> {
        self.record_issued(&issued.0).await.map_err(store_error)
    }

    /// Turns the result of a SubjectAccessReview into a denial if it is about a certificate that has ended. Kubelets and
    /// aggregated API servers verify certificates themselves, and learn it this way.
    pub fn deny_if_ended(&self, review: &mut Value) {
        let reason = match self.standing_of(review.str_at("/spec/user"), &review["spec"]["extra"]) {
            Standing::Valid => return,
            Standing::Revoked => "the client certificate is revoked",
            Standing::Suspended => "the client certificate is suspended",
        };
        review["status"] = json!({"allowed": false, "denied": true, "reason": reason});
    }

    /// The standing of the certificate that a user's `extra` names. Other credentials are valid.
    fn standing_of(&self, user: &str, extra: &Value) -> Standing {
        match extra[CREDENTIAL_ID_KEY][0].str_or_empty().strip_prefix(CERTIFICATE_ID_PREFIX) {
            Some(sha256) => self.standing_by_digest(user, sha256),
            None => Standing::Valid,
        }
    }
}
