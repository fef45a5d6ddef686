//! The state of one run of the scheduler, from its start until shutdown or a panic, and the informers that feed it.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::api::{Object, Pack};
use api_client::events::Recorder;
use api_client::informer::{Change, Informer, Selection};
use api_client::{Api, Context, ObjectKey, selector};
use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use pod_rules::partial::PartialPod;

use super::dirty::{DirtyKeys, mark_changed};
use super::requests::Requests;
use crate::dra::bind::{ClaimWriter, Watches};
use crate::metrics::Attempt;
use crate::panics::try_step;
use crate::pod_info::update_matters;
use crate::quarantine::Quarantine;
use crate::scheduler::{Scheduler, Settings};
use crate::volumes::bind::Storage;

pub(super) struct Runner {
    pub context: Context,
    pub nodes: Informer<Node>,
    pub namespaces: Informer<Namespace>,
    pub budgets: Informer<PodDisruptionBudget>,
    pub services: Informer<Service>,
    pub pods: Informer<PartialPod>,
    pub storage: Storage,
    pub dra: Watches,
    pub claim_writer: ClaimWriter,
    pub dirty: Arc<DirtyKeys>,
    /// One per profile, because the profile's name is the event source.
    pub recorders: BTreeMap<String, Recorder>,
    pub requests: Requests,
    /// Pods that wait for volume provisioning, which may take long. At shutdown the next scheduler starts them over.
    pub preparing: Requests,
    /// The attempts whose binding is in progress. The queue may forget a pod before its binding returns.
    pub attempts: BTreeMap<ObjectKey, Attempt>,
    pub scheduler: Scheduler,
    pub quarantine: Quarantine,
}

impl Runner {
    pub(super) fn start(
        context: Context,
        settings: Settings,
        recorders: BTreeMap<String, Recorder>,
        quarantine: Quarantine,
    ) -> Runner {
        let dirty: Arc<DirtyKeys> = Arc::default();
        let nodes: Informer<Node> = watch_all(&context);
        // Finished pods use no node resources.
        let not_terminal = selector::all_of(
            &["Succeeded", "Failed"].map(|phase| selector::not_equal("status.phase", phase)),
        );
        let selection = Selection::from(not_terminal);
        let pods: Informer<PartialPod> = watch_packed(&context, selection);
        let namespaces: Informer<Namespace> = watch_all(&context);
        let budgets: Informer<PodDisruptionBudget> = watch_packed(&context, Selection::default());
        let services: Informer<Service> = watch_packed(&context, Selection::default());

        mark_changed(&dirty, &services, |keys, service| keys.services.insert(service));
        mark_changed(&dirty, &nodes, |keys, node| keys.nodes.insert(node.name));
        mark_changed(&dirty, &namespaces, |keys, namespace| keys.namespaces.insert(namespace.name));
        mark_changed(&dirty, &budgets, |keys, budget| keys.budgets.insert(budget));

        let changed = dirty.clone();
        pods.on_change(move |change: Change<'_, PartialPod>| {
            if let Some(old) = change.old
                && let Some(new) = change.new
                && matches!(try_step("compare", new, || update_matters(old, new)), Ok(false))
            {
                return;
            }
            changed.mark_pod(ObjectKey::of(&**change.latest()));
        });

        let changed = dirty.clone();
        let storage = Storage::start(&context, move |object| {
            changed.mark(|keys| {
                keys.storage.insert(object);
            });
        });
        let changed = dirty.clone();
        let dra = Watches::start(&context, move |object| {
            changed.mark(|keys| {
                keys.dra.insert(object);
            });
        });

        dirty.mark(|keys| keys.pods.extend(quarantine.culprits().cloned()));
        Runner {
            recorders,
            quarantine,
            requests: Requests::default(),
            preparing: Requests::default(),
            attempts: BTreeMap::new(),
            scheduler: Scheduler::new(settings),
            claim_writer: dra.writer(&context),
            dra,
            context,
            nodes,
            namespaces,
            budgets,
            services,
            pods,
            storage,
            dirty,
        }
    }
}

fn watch_all<K: Object<DynamicType = ()>>(context: &Context) -> Informer<K> {
    let api = Api::all(context.client.clone());
    Informer::start(&context.tasks, context.shutdown.clone(), api, Selection::default())
}

fn watch_packed<K: Pack<DynamicType = ()>>(context: &Context, selection: Selection) -> Informer<K> {
    let api = Api::all(context.client.clone());
    Informer::start_packed(&context.tasks, context.shutdown.clone(), api, selection)
}
