//! Type-erased informers that expose only metadata. Controllers that watch every kind reuse a typed informer this way
//! instead of caching its objects twice.

use std::sync::Arc;

use api_client::ObjectKey;
use api_client::api::Object;
use api_client::informer::{Change, Informer};
use futures::future::BoxFuture;
use kube::core::ObjectMeta;

/// An object of any kind.
pub trait AnyObject: Send + Sync {
    /// Its metadata.
    fn metadata(&self) -> &ObjectMeta;
    /// Its namespace and name.
    fn key(&self) -> ObjectKey;
}

impl<K: Object> AnyObject for K {
    fn metadata(&self) -> &ObjectMeta {
        self.meta()
    }

    fn key(&self) -> ObjectKey {
        ObjectKey::of(self)
    }
}

/// An event handler, as for [`Informer::on_change`].
pub type Handler = Box<dyn Fn(Change<'_, dyn AnyObject>) + Send + Sync>;

/// An informer of any kind.
pub trait AnyInformer: Send + Sync {
    /// As [`Informer::get`].
    fn get(&self, key: &ObjectKey) -> Option<Arc<dyn AnyObject>>;
    /// As [`Informer::list`].
    fn list(&self) -> Vec<Arc<dyn AnyObject>>;
    /// As [`Informer::keys_named`].
    fn keys_named(&self, name: &str) -> Vec<ObjectKey>;
    /// How many objects a namespace has.
    fn count(&self, namespace: &str) -> usize;
    /// As [`Informer::on_change`].
    fn on_change(&self, handler: Handler);
    /// As [`Informer::synced`].
    fn synced(&self) -> BoxFuture<'_, ()>;
    /// As [`Informer::has_synced`].
    fn has_synced(&self) -> bool;
    /// As [`Informer::reached`].
    fn reached(&self, revision: u64) -> BoxFuture<'_, ()>;
}

fn erase_type<K: Object>(object: Arc<K>) -> Arc<dyn AnyObject> {
    object
}

impl<K: Object> AnyInformer for Informer<K> {
    fn get(&self, key: &ObjectKey) -> Option<Arc<dyn AnyObject>> {
        self.get(key).map(erase_type)
    }

    fn list(&self) -> Vec<Arc<dyn AnyObject>> {
        self.list().into_iter().map(erase_type).collect()
    }

    fn keys_named(&self, name: &str) -> Vec<ObjectKey> {
        self.keys_named(name)
    }

    fn count(&self, namespace: &str) -> usize {
        self.count_in(namespace)
    }

    fn on_change(&self, handler: Handler) {
        self.on_change(move |change| {
            let old = change.old.cloned().map(erase_type);
            let new = change.new.cloned().map(erase_type);
            handler(Change { old: old.as_ref(), new: new.as_ref() });
        });
    }

    fn synced(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.synced())
    }

    fn has_synced(&self) -> bool {
        self.has_synced()
    }

    fn reached(&self, revision: u64) -> BoxFuture<'_, ()> {
        Box::pin(self.reached(revision))
    }
}
