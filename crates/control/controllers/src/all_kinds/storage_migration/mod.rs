//! The storage version migrator: rewrites all objects of a resource unchanged, so that they are stored in the current
//! storage version.
//!
//! Reads StorageVersionMigrations, discovery and the objects' metadata. Writes the objects and the migration's status.
//! An object that changed concurrently needs no rewrite.

mod plan;
#[cfg(test)]
mod tests;

use api_client::controller::Next;
use api_client::metadata_api::MetadataApi;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context};
use kube::api::{ApiResource, ListParams, Patch, PatchParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};

use crate::framework::api_errors::{is_conflict, is_not_found, is_object_not_found, message};
use crate::framework::resources::{DiscoveredKind, Resources, discover};
use crate::framework::wiring::{self, Cache, Workers};
use plan::{Outcome, Phase};

/// The number of concurrent migrations.
const WORKERS: usize = 2;
const PAGE_SIZE: u32 = 500;
/// The migrations, as [`DiscoveredKind::name`] has them.
const MIGRATIONS: &str = "storageversionmigrations.storagemigration.k8s.io";
const MANAGER: &str = "storage-version-migrator-controller";

#[derive(Clone)]
struct Controller {
    context: Context,
}

/// Starts the controller.
pub fn start(context: &Context, resources: &Resources) {
    let queue: WorkQueue<String> = WorkQueue::new();
    let keys = queue.clone();
    resources.on_kind(move |watched| {
        if &*watched.name == MIGRATIONS {
            let keys = keys.clone();
            watched.objects.on_change(Box::new(move |change| keys.add(change.latest().key().name)));
        }
    });

    let controller = Controller { context: context.clone() };
    let caches: [&dyn Cache; 0] = [];
    let workers = Workers { name: "storage-migration", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

impl Controller {
    async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let Some(migration) = self.migrations().get_opt(name).await? else { return Ok(Next::Done) };
        if plan::is_done(&migration) {
            return Ok(Next::Done);
        }

        let discovery = discover(&self.context.client).await?;
        let (group, plural) = plan::target_resource(&migration);
        let wanted = discovery.kinds.iter().find(|kind| kind.api.group == group && kind.api.plural == plural);
        let outcome = match wanted {
            Some(kind) if kind.supports(&["list", "patch"]) => self.migrate(&migration, kind).await?,
            // The resource may exist behind an aggregated API server that is down.
            None if discovery.is_incomplete_for(group) => return Ok(Next::After(plan::RECHECK_INTERVAL)),
            _ => match plan::may_appear(&migration, self.context.clock.now()) {
                Some(wait) => return Ok(Next::After(wait)),
                None => Outcome::Failed("resource not found".to_owned()),
            },
        };

        let phase = match outcome {
            Outcome::Gone => return Ok(Next::Done),
            Outcome::Complete => Phase::Succeeded,
            Outcome::Failed(message) => Phase::Failed(message),
        };
        self.write_status(name, &phase, None).await
    }

    fn migrations(&self) -> Api<DynamicObject> {
        let api = ApiResource {
            group: "storagemigration.k8s.io".to_owned(),
            version: "v1".to_owned(),
            api_version: "storagemigration.k8s.io/v1".to_owned(),
            kind: "StorageVersionMigration".to_owned(),
            plural: "storageversionmigrations".to_owned(),
        };
        Api::with_type(self.context.client.clone(), None, &api)
    }

    /// Writes a migration's phase and starting revision onto its current status.
    async fn write_status(&self, name: &str, phase: &Phase, revision: Option<&str>) -> kube::Result<Next> {
        let Some(current) = self.migrations().get_opt(name).await? else { return Ok(Next::Done) };

        let mut status = json!({"conditions": plan::conditions(&current, phase, self.context.clock.now())});
        if let Some(revision) = revision
            && current.data["status"]["resourceVersion"].is_null()
        {
            status["resourceVersion"] = Value::from(revision);
        }

        let body =
            json!({"metadata": {"resourceVersion": current.metadata.resource_version}, "status": status});
        let written =
            self.migrations().patch_status(name, &PatchParams::default(), &Patch::Merge(body)).await;
        match written {
            Ok(_) => Ok(Next::Done),
            Err(error) if is_not_found(&error) => Ok(Next::Done),
            Err(error) => Err(error),
        }
    }

    /// Rewrites every object that exists at the start. Later ones are stored in the new version anyway.
    async fn migrate(&self, migration: &DynamicObject, kind: &DiscoveredKind) -> kube::Result<Outcome> {
        let name = migration.metadata.name.as_deref().unwrap_or_default();
        let all = MetadataApi::new(self.context.client.clone(), None, &kind.api);

        let mut parameters = ListParams::default().limit(PAGE_SIZE);
        loop {
            let page = all.list_metadata(&parameters).await?;
            if parameters.continue_token.is_none() {
                self.write_status(name, &Phase::Running, page.metadata.resource_version.as_deref()).await?;
            }

            for object in &page.items {
                match self.rewrite(kind, &object.metadata).await {
                    Ok(()) => {}
                    Err(error) if is_retriable(&error) => return Err(error),
                    Err(error) => return Ok(Outcome::Failed(message(&error))),
                }
            }

            match page.metadata.continue_.filter(|token| !token.is_empty()) {
                Some(token) => parameters.continue_token = Some(token),
                None => break,
            }
        }

        let current = self.migrations().get_opt(name).await?;
        let same = current.is_some_and(|current| current.metadata.uid == migration.metadata.uid);
        Ok(if same { Outcome::Complete } else { Outcome::Gone })
    }

    async fn rewrite(&self, kind: &DiscoveredKind, object: &kube::core::ObjectMeta) -> kube::Result<()> {
        let api = kind.metadata_api(&self.context.client, object.namespace.as_deref().unwrap_or_default());
        // The UID and resourceVersion preconditions reject any other object or revision.
        let body = json!({"metadata": {"uid": object.uid, "resourceVersion": object.resource_version}});
        let parameters = PatchParams { field_manager: Some(MANAGER.to_owned()), ..PatchParams::default() };

        let name = object.name.as_deref().unwrap_or_default();
        match api.patch_metadata(name, &parameters, &Patch::Merge(body)).await {
            Ok(_) => Ok(()),
            Err(error) if is_conflict(&error) || is_object_not_found(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Whether a failed rewrite is repeated, and does not fail the migration. Upstream has `isRetriableError`.
fn is_retriable(error: &kube::Error) -> bool {
    match error {
        // After a 404 the version is no longer served, and the retry discovers the new one.
        kube::Error::Api(status) => matches!(status.code, 404 | 429 | 500 | 503 | 504),
        _ => true,
    }
}
