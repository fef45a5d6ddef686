//! Keeps HelmCharts from giving their authors more rights than they have.
//!
//! The Helm controller runs a chart with cluster-admin, or as a ServiceAccount of the chart's namespace. Whoever writes the chart,
//! its HelmChartConfig or anything that they refer to decides what that run does, and so must be able to start it without the controller.

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::{forbidden, is_core_resource};
use crate::authz::{Authorizer, MASTERS, escalation};
use crate::types::{AdmissionRequest, Lookup, Operation, RequestInfo};

const GROUP: &str = "helm.cattle.io";
const RBAC: &str = "rbac.authorization.k8s.io";
const PLURALS: [&str; 2] = ["helmcharts", "helmchartconfigs"];
/// Marks the CRDs that Skiff's controller acts on. Those of another controller are not restricted.
const CRD_LABEL: &str = "skiff.dev/helm-controller";
const SERVICE_ACCOUNT: &str = "skiff.dev/helm-service-account";

pub async fn validate(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let Some(object) = request.object.as_deref().or(request.old) else { return Ok(()) };
    let check = Check { lookup, authorizer, request };
    let is_input = is_core_resource(request, "secrets", "") || is_core_resource(request, "configmaps", "");

    // Boxed, so that other writes do not pay for the size of these futures.
    if request.resource.group == GROUP {
        Box::pin(check.validate_chart(object)).await
    } else if is_input && !request.user.in_group(MASTERS) {
        Box::pin(check.validate_input(meta::name(object))).await
    } else {
        Ok(())
    }
}

struct Check<'a, 'b> {
    lookup: &'a dyn Lookup,
    authorizer: &'a Authorizer,
    request: &'a AdmissionRequest<'b>,
}

impl Check<'_, '_> {
    async fn validate_chart(&self, chart: &Value) -> Result<(), ApiError> {
        let request = self.request;
        if !self.is_guarded(&request.resource.plural).await? {
            return Ok(());
        }

        // Otherwise, fields that a user has written could come to be run with cluster-admin.
        if request.old.is_some_and(|old| is_confined(old) != is_confined(chart)) {
            return Err(forbidden(
                request,
                format_args!("the annotation {SERVICE_ACCOUNT} cannot be added or removed"),
            ));
        }
        if self.may_run(chart).await? || self.is_garbage_collection().await? {
            return Ok(());
        }

        if is_confined(chart) {
            return Err(forbidden(
                request,
                "Helm runs in a pod, so this requires permission to create pods in the namespace",
            ));
        }
        Err(forbidden(
            request,
            format_args!(
                "Helm would run with cluster-admin, which you may not grant; to run it as a ServiceAccount of the namespace, \
             create the object with the annotation {SERVICE_ACCOUNT}: NAME"
            ),
        ))
    }

    /// Checks a write of a Secret or ConfigMap.
    async fn validate_input(&self, name: &str) -> Result<(), ApiError> {
        let request = self.request;
        for plural in PLURALS {
            let charts: Vec<_> =
                self.lookup.scan(GROUP, plural, Some(&request.info.namespace), name).await?.collect();
            for chart in charts {
                let chart = chart?;
                if !refers_to(&chart, &request.resource.plural, name) || !self.is_guarded(plural).await? {
                    continue;
                }
                if self.may_run(&chart).await?
                    || self.manages_all_secrets().await?
                    || self.is_garbage_collection().await?
                {
                    continue;
                }

                let needed =
                    if is_confined(&chart) { "create pods in the namespace" } else { "grant cluster-admin" };
                return Err(forbidden(
                    request,
                    format_args!(
                        "it is an input of {plural}/{}, so writing it requires permission to {needed}",
                        meta::name(&chart)
                    ),
                ));
            }
        }
        Ok(())
    }

    async fn is_guarded(&self, plural: &str) -> Result<bool, ApiError> {
        let name = format!("{plural}.{GROUP}");
        let crd = self.lookup.get("apiextensions.k8s.io", "customresourcedefinitions", "", &name).await?;
        Ok(crd.is_some_and(|crd| meta::label(&crd, CRD_LABEL) == Some("true")))
    }

    /// Whether the user can get the rights with which Helm runs for this object.
    async fn may_run(&self, chart: &Value) -> Result<bool, ApiError> {
        if is_confined(chart) {
            // A pod can use any ServiceAccount and Secret of its namespace.
            let namespace = self.request.info.namespace.clone();
            return self.allows(RequestInfo { namespace, ..permission("create", "", "pods") }).await;
        }

        let bind =
            RequestInfo { name: "cluster-admin".to_owned(), ..permission("bind", RBAC, "clusterroles") };
        Ok(self.allows(bind).await? && self.allows(permission("create", RBAC, "clusterrolebindings")).await?)
    }

    /// Operators such as Sealed Secrets do. They can already issue a token for any ServiceAccount.
    async fn manages_all_secrets(&self) -> Result<bool, ApiError> {
        Ok(self.allows(permission("create", "", "secrets")).await?
            && self.allows(permission("get", "", "secrets")).await?)
    }

    /// The garbage collector and the namespace controller may delete everything that an uninstall does.
    async fn is_garbage_collection(&self) -> Result<bool, ApiError> {
        let request = self.request;
        let only_deletes = request.operation == Operation::Delete
            || request
                .object
                .as_deref()
                .is_some_and(|object| escalation::only_collector_fields_changed(object, request.old));
        Ok(only_deletes && self.allows(permission("delete", "*", "*")).await?)
    }

    async fn allows(&self, permission: RequestInfo) -> Result<bool, ApiError> {
        self.authorizer.allows(self.request.user, &permission).await
    }
}

/// A permission in all namespaces.
fn permission(verb: &str, group: &str, resource: &str) -> RequestInfo {
    RequestInfo {
        verb: verb.to_owned(),
        api_group: group.to_owned(),
        api_version: "*".to_owned(),
        resource: resource.to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    }
}

fn is_confined(chart: &Value) -> bool {
    meta::annotation(chart, SERVICE_ACCOUNT).is_some()
}

fn refers_to(chart: &Value, plural: &str, name: &str) -> bool {
    let spec = &chart["spec"];
    if plural == "configmaps" {
        return spec["repoCAConfigMap"]["name"] == name;
    }

    let credentials = [&spec["authSecret"], &spec["dockerRegistrySecret"]];
    spec.array_field("valuesSecrets").iter().chain(credentials).any(|reference| reference["name"] == name)
}
