//! The informers that the cloud controllers share. Storage kinds are watched only if the provider has volumes.

use api_client::Api;
use api_client::Context;
use api_client::api::Object;
use api_client::informer::{Informer, Selection};
use k8s_openapi::api::core::v1::{Node, Service};

/// The shared informers.
#[derive(Clone)]
pub(crate) struct Informers {
    pub(crate) nodes: Informer<Node>,
    pub(crate) services: Informer<Service>,
}

impl Informers {
    pub(crate) fn start(context: &Context) -> Self {
        Self { nodes: start_informer(context), services: start_informer(context) }
    }
}

pub(crate) fn start_informer<K>(context: &Context) -> Informer<K>
where
    K: Object + kube::Resource<DynamicType = ()>,
{
    let all = Api::all(context.client.clone());
    Informer::start(&context.tasks, context.shutdown.clone(), all, Selection::default())
}
