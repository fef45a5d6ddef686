//! Protects the records in which Helm keeps a release: Secrets or ConfigMaps in the release's namespace.
//!
//! An upgrade or uninstall deletes every object that the last record lists, in any namespace, and runs its hooks. So while a
//! HelmChart manages a release, only those who could run that chart may write its records. A record may also be older than
//! the chart, so one that a weaker user writes is marked, and the Helm controller does not run cluster-admin on it.

use std::collections::BTreeSet;

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use pod_rules::helm::{GROUP, SERVICE_ACCOUNT, UNMANAGED, WRITTEN_BY};
use serde_json::Value;

use super::helm_charts::{CHARTS, authority_to_run, is_guarded};
use super::write::{Authority, Write};
use crate::auth::authz::Authorizer;
use crate::types::{AdmissionRequest, Lookup};

/// Followed by `RELEASE.vREVISION`.
const RECORD_PREFIX: &str = "sh.helm.release.v1.";
const MAX_AUTHOR_CHARS: usize = 200;

/// Annotates a record with its author, unless that is an administrator.
pub async fn mark_author(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    request: &mut AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let write = Write { lookup, authorizer, request };
    if release_names(write.new_object()).next().is_none() || !changes_what_helm_trusts(&write) {
        return Ok(());
    }
    if !is_guarded(lookup, CHARTS).await? || write.user_has(Authority::Administrator).await? {
        return Ok(());
    }

    let author: String = request.user.name.chars().take(MAX_AUTHOR_CHARS).collect();
    if let Some(record) = request.object.as_deref_mut() {
        meta::set_annotation(record, WRITTEN_BY, &author);
    }
    Ok(())
}

fn changes_what_helm_trusts(write: &Write<'_, '_>) -> bool {
    let [old, new] = write.versions();
    ["data", "stringData", "binaryData"].into_iter().any(|field| write.changes_field(field))
        || old.is_null()
        || meta::labels(old) != meta::labels(new)
        || meta::owner_references(old) != meta::owner_references(new)
        || meta::annotation(old, WRITTEN_BY) != meta::annotation(new, WRITTEN_BY)
}

/// Checks a write of a Secret or ConfigMap that may be a record.
pub async fn validate(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let mut releases = BTreeSet::new();
    for version in write.versions() {
        releases.extend(release_names(version));
    }
    if releases.is_empty() || !is_guarded(write.lookup, CHARTS).await? {
        return Ok(());
    }

    for release in releases {
        for chart in managing_charts(write, release).await? {
            if chart.service_account.as_ref() != Some(&write.request.user.name) {
                let reason = format!("it is Helm's record of the HelmChart {}/{release}", chart.namespace);
                write.require(chart.authority, &reason).await?;
            }
        }
    }
    Ok(())
}

/// The releases that an object is a record of. Helm finds records both by their labels and by their names, whatever their type.
fn release_names(object: &Value) -> impl Iterator<Item = &str> {
    let mut by_label = None;
    if meta::label(object, "owner") == Some("helm") {
        by_label = meta::label(object, "name");
    }

    let versioned_name = meta::name(object).strip_prefix(RECORD_PREFIX);
    let by_name = versioned_name.and_then(|name| name.rsplit_once(".v")).map(|(release, _)| release);
    by_label.into_iter().chain(by_name)
}

/// What matters of a chart that manages a release.
struct ManagingChart {
    namespace: String,
    authority: Authority,
    /// The user name with which its Jobs write the records, unless they have cluster-admin.
    service_account: Option<String>,
}

async fn managing_charts(write: &Write<'_, '_>, release: &str) -> Result<Vec<ManagingChart>, ApiError> {
    let name_field = format!("\"name\":{}", Value::from(release));
    let mut found = Vec::new();

    for chart in write.lookup.scan(GROUP, CHARTS, None, &name_field).await? {
        let chart = chart?;
        if meta::name(&chart) != release || !manages_release_in(&chart, &write.request.info.namespace) {
            continue;
        }

        let namespace = meta::namespace(&chart);
        let account = meta::annotation(&chart, SERVICE_ACCOUNT);
        found.push(ManagingChart {
            namespace: namespace.to_owned(),
            authority: authority_to_run(&chart),
            service_account: account.map(|name| format!("system:serviceaccount:{namespace}:{name}")),
        });
    }
    Ok(found)
}

fn manages_release_in(chart: &Value, namespace: &str) -> bool {
    if meta::annotation(chart, UNMANAGED).is_some() {
        return false;
    }
    // The controller refuses any other target, and a user's chart must not lock the releases of other teams.
    if authority_to_run(chart) == Authority::PodCreator {
        return meta::namespace(chart) == namespace;
    }

    let target = match chart.str_at("/spec/targetNamespace").trim() {
        "" => meta::namespace(chart),
        target => target,
    };
    // After a change of the target, an uninstall still acts where the release is.
    target == namespace || chart.str_at("/status/releaseNamespace") == namespace
}
