//! Cached objects without their type. The informers' caches and reflectors work on these, so their code exists once in
//! the binary rather than once per kind and crate, which would take several megabytes.

use std::any::Any;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::ObjectKey;

/// A decoded object of any kind.
pub(crate) trait Untyped: Any + Send + Sync {
    fn object_meta(&self) -> &ObjectMeta;
}

impl<K: kube::Resource + Any + Send + Sync> Untyped for K {
    fn object_meta(&self) -> &ObjectMeta {
        self.meta()
    }
}

const ONE_TYPE: &str = "an informer caches objects of its own type only";

impl dyn Untyped {
    pub(crate) fn key(&self) -> ObjectKey {
        let ObjectMeta { namespace, name, .. } = self.object_meta();
        ObjectKey::new(namespace.clone().unwrap_or_default(), name.clone().unwrap_or_default())
    }

    pub(crate) fn as_typed<K: Any>(&self) -> &K {
        (self as &dyn Any).downcast_ref().expect(ONE_TYPE)
    }
}

/// The object as the type that it was decoded into.
pub(crate) fn typed<K: Any + Send + Sync>(object: Arc<dyn Untyped>) -> Arc<K> {
    (object as Arc<dyn Any + Send + Sync>).downcast().expect(ONE_TYPE)
}
