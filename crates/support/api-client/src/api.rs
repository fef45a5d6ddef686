//! A typed API client like `kube::Api`, whose decoding code exists once in the binary.
//!
//! Decoding is most of a client's code. `kube` instantiates it in every crate that names a kind, three times per kind:
//! for responses, lists and watches. `api-decode` has one non-generic [`Decode::decode`] for each, and untyped code splits
//! lists and watch streams into objects. Unlike `kube::Api`, it validates namespaces too.

use std::any::TypeId;
use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::Arc;

pub use api_decode::{Decode, decode_pod_strictly};
use api_machinery::literal_json;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{AsyncBufReadExt, AsyncReadExt, StreamExt, stream};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::api::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams, WatchParams};
use kube::core::{DynamicObject, NamespaceResourceScope, PartialObjectMeta, Request, WatchEvent};
use kube::{Client, Error, Result};
use pod_rules::partial::PartialPod;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::objects::pool::{self, Representation};
use crate::objects::undecodable::{self, Received};
use crate::objects::untyped::Untyped;
use crate::path::{Collection, validate};

/// The largest watch event, in bytes: several times the largest object that servers store.
const MAX_EVENT_BYTES: usize = 16 << 20;

/// Objects of a kind that is known when this program is compiled.
pub trait Object: kube::Resource + Decode + Clone + Debug + Send + Sync + 'static {}
impl<K: kube::Resource + Decode + Clone + Debug + Send + Sync + 'static> Object for K {}

/// A numerous kind, which [`crate::informer::Informer::start_packed`] stores compressed.
pub trait Pack: Object {
    /// The most objects that stay decoded.
    const MAX_DECODED: usize = 2048;

    /// The JSON that decodes to this object again. It is not for the API server.
    fn encode(&self) -> serde_json::Result<Vec<u8>>;
}

/// Inlined, so that the encoder is the one with which the calling crate writes the kind.
macro_rules! packed_whole {
    ($($group:ident :: $kind:ident),*) => {$(
        impl Pack for k8s_openapi::api::$group::v1::$kind {
            #[inline]
            fn encode(&self) -> serde_json::Result<Vec<u8>> {
                serde_json::to_vec(self)
            }
        }
    )*};
}

packed_whole!(
    apps::Deployment,
    apps::ReplicaSet,
    core::Endpoints,
    core::Service,
    discovery::EndpointSlice,
    policy::PodDisruptionBudget
);

impl Pack for PartialPod {
    /// All pods of a large ReplicaSet or DaemonSet are read together.
    const MAX_DECODED: usize = 16384;

    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&self.serializable())
    }
}

impl Pack for PartialObjectMeta<DynamicObject> {
    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        Ok([b"{\"metadata\":".as_slice(), &serde_json::to_vec(&self.metadata)?, b"}"].concat())
    }
}

/// The fields of a write's response that a reconciler needs.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Written {
    /// The object's name, which the server may have generated.
    #[serde(default)]
    pub name: String,
    /// Its new resourceVersion.
    pub resource_version: Option<String>,
}

impl Decode for Written {
    fn decode(json: &str) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Envelope {
            metadata: Written,
        }

        // If the metadata comes first, the rest of the object need not be parsed.
        match json.strip_prefix("{\"metadata\":") {
            Some(rest) => Self::deserialize(&mut serde_json::Deserializer::from_str(rest)),
            None => serde_json::from_str(json).map(|Envelope { metadata }| metadata),
        }
    }
}

type Decoder<K> = fn(&str) -> serde_json::Result<K>;

/// Decodes an informer's object, or takes it from another informer of this process that holds the same text.
fn decode_shared<K: Object, const PACKED: bool>(json: &str) -> serde_json::Result<Received> {
    let representation = Representation { object_type: TypeId::of::<K>(), is_packed: PACKED };
    undecodable::classify(json, pool::get_or_decode(json, representation, decode_compact::<K>))
}

pub(crate) fn decode_compact<K: Object>(json: &str) -> serde_json::Result<Arc<dyn Untyped>> {
    Ok(Arc::new(K::decode_compact(json)?))
}

/// Decodes one object from a response.
fn decode<K: Decode>(json: &str) -> Result<K> {
    K::decode(json).map_err(Error::SerdeError)
}

fn encode<T: Serialize>(object: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(object).map_err(Error::SerdeError)
}

/// `serde_json::to_value` by way of text, because that would compile a second encoder for the type and all its parts.
pub fn to_json_value(object: &impl Serialize) -> serde_json::Result<serde_json::Value> {
    literal_json::from_slice(&serde_json::to_vec(object)?)
}

/// Boxed, or each crate would compile its own copy (ADR 39).
pub(crate) fn request_text(
    client: &kube::Client,
    request: http::Request<Vec<u8>>,
) -> BoxFuture<'_, Result<String>> {
    Box::pin(client.request_text(request))
}

pub(crate) fn map_build_error(
    request: Result<http::Request<Vec<u8>>, kube::core::request::Error>,
) -> Result<http::Request<Vec<u8>>> {
    request.map_err(Error::BuildRequest)
}

/// One page of objects.
#[derive(Debug)]
pub struct List<K> {
    /// The resourceVersion and continue token.
    pub metadata: ListMeta,
    /// The objects.
    pub items: Vec<K>,
}

#[derive(Deserialize)]
struct RawList<'a> {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(borrow, default)]
    items: Option<Vec<&'a RawValue>>,
}

impl<K: Decode> Decode for List<K> {
    fn decode(json: &str) -> serde_json::Result<Self> {
        decode_list(json, K::decode)
    }
}

fn decode_list<K>(json: &str, decode: Decoder<K>) -> serde_json::Result<List<K>> {
    let RawList { metadata, items } = serde_json::from_str(json)?;
    let items = items.unwrap_or_default().into_iter().map(|item| decode(item.get()));
    Ok(List { metadata, items: items.collect::<serde_json::Result<_>>()? })
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum EventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

#[derive(Deserialize)]
struct RawEvent<'a> {
    r#type: EventType,
    #[serde(borrow)]
    object: &'a RawValue,
}

/// The decoders for the objects of a watch.
struct EventDecoders<K> {
    existing: Decoder<K>,
    deleted: Decoder<K>,
}

impl<K> EventDecoders<K> {
    fn decode(&self, kind: EventType, object: &str) -> serde_json::Result<WatchEvent<K>> {
        Ok(match kind {
            EventType::Added => WatchEvent::Added((self.existing)(object)?),
            EventType::Modified => WatchEvent::Modified((self.existing)(object)?),
            EventType::Deleted => WatchEvent::Deleted((self.deleted)(object)?),
            EventType::Bookmark => WatchEvent::Bookmark(serde_json::from_str(object)?),
            EventType::Error => WatchEvent::Error(serde_json::from_str(object)?),
        })
    }
}

fn decode_event<K>(json: &str, decoders: &EventDecoders<K>) -> serde_json::Result<WatchEvent<K>> {
    // Fast path for the field order that all servers use: the object is not scanned twice.
    if let Some((kind, rest)) = json.strip_prefix("{\"type\":").and_then(|rest| rest.split_once(','))
        && let Some(object) = rest.strip_prefix("\"object\":").and_then(|rest| rest.strip_suffix('}'))
        && let Ok(kind) = serde_json::from_str(kind)
        && let Ok(event) = decoders.decode(kind, object)
    {
        return Ok(event);
    }

    let RawEvent { r#type, object } = serde_json::from_str(json)?;
    decoders.decode(r#type, object.get())
}

/// Sends requests for the objects of one kind, of one namespace or of all. Cheaply cloned.
///
/// Every request fails on an error status, a failed connection, or a response that does not decode.
pub struct Api<K> {
    client: Client,
    collection: Collection,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Api<K> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), collection: self.collection.clone(), kind: PhantomData }
    }
}

impl<K: Object<DynamicType = ()>> Api<K> {
    /// Objects without a namespace, or of all namespaces.
    pub fn all(client: Client) -> Self {
        Self::with_type(client, None, &())
    }

    /// Objects of a namespace.
    pub fn namespaced(client: Client, namespace: &str) -> Self
    where
        K: kube::Resource<Scope = NamespaceResourceScope>,
    {
        Self::with_type(client, Some(namespace), &())
    }
}

impl<K: Object> Api<K> {
    /// Objects of a kind that may be known only at run time, in one namespace or all.
    pub fn with_type(client: Client, namespace: Option<&str>, kind: &K::DynamicType) -> Self {
        let collection = Collection::new(&K::api_version(kind), namespace, &K::plural(kind));
        Self { client, collection, kind: PhantomData }
    }

    async fn send<T: Decode>(&self, request: http::Request<Vec<u8>>) -> Result<T> {
        decode(&request_text(&self.client, request).await?)
    }

    /// Gets an object.
    pub async fn get(&self, name: &str) -> Result<K> {
        let request = self.collection.requests()?.get(validate(name)?, &GetParams::default());
        self.send(map_build_error(request)?).await
    }

    /// One object, if there is one of that name.
    pub async fn get_opt(&self, name: &str) -> Result<Option<K>> {
        // A reference may hold a name that no object can have. Its controller treats that like any other missing object.
        if validate(name).is_err() {
            return Ok(None);
        }

        match self.get(name).await {
            Ok(object) => Ok(Some(object)),
            Err(Error::Api(status)) if status.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// A page of objects.
    pub async fn list(&self, parameters: &ListParams) -> Result<List<K>> {
        let request = self.collection.requests()?.list(parameters);
        self.send(map_build_error(request)?).await
    }

    /// Watches from the resourceVersion `from`. Later errors are stream items, and end the stream.
    pub async fn watch(
        &self,
        parameters: &WatchParams,
        from: &str,
    ) -> Result<BoxStream<'static, Result<WatchEvent<K>>>> {
        let request = self.collection.requests()?.watch(parameters, from);
        let decoders = EventDecoders { existing: K::decode, deleted: K::decode };
        stream_events(&self.client, map_build_error(request)?, decoders).await
    }

    /// Creates an object without decoding the response.
    pub async fn post(&self, object: &impl Serialize) -> Result<()> {
        let request = self.collection.requests()?.create(&PostParams::default(), encode(object)?);
        self.send(map_build_error(request)?).await
    }

    /// Creates an object from its JSON, which many objects with a `generateName` may share.
    pub async fn post_encoded(&self, json: Vec<u8>) -> Result<Written> {
        let request = self.collection.requests()?.create(&PostParams::default(), json);
        self.send(map_build_error(request)?).await
    }

    /// As [`Api::replace`], without decoding the stored object.
    pub async fn put(&self, name: &str, object: &K) -> Result<Written>
    where
        K: Serialize,
    {
        let request =
            self.collection.requests()?.replace(validate(name)?, &PostParams::default(), encode(object)?);
        self.send(map_build_error(request)?).await
    }

    /// As [`Api::replace_status`], without decoding the stored object.
    pub async fn put_status(&self, name: &str, object: &K) -> Result<Written>
    where
        K: Serialize,
    {
        let request = self.collection.requests()?.replace_subresource(
            "status",
            validate(name)?,
            &PostParams::default(),
            encode(object)?,
        );
        self.send(map_build_error(request)?).await
    }

    /// Sends a merge patch without decoding the stored object.
    pub async fn merge(&self, name: &str, patch: serde_json::Value) -> Result<Written> {
        let request =
            self.collection.requests()?.patch(validate(name)?, &PatchParams::default(), &Patch::Merge(patch));
        self.send(map_build_error(request)?).await
    }

    /// Creates an object; returns it as it is stored.
    pub async fn create(&self, parameters: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        let request = self.collection.requests()?.create(parameters, encode(object)?);
        self.send(map_build_error(request)?).await
    }

    /// Writes a whole object; returns it as it is stored.
    pub async fn replace(&self, name: &str, parameters: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        let request = self.collection.requests()?.replace(validate(name)?, parameters, encode(object)?);
        self.send(map_build_error(request)?).await
    }

    /// Sends the whole object to one of its subresources; returns the object as it is stored.
    pub async fn replace_subresource(
        &self,
        subresource: &str,
        name: &str,
        parameters: &PostParams,
        object: &K,
    ) -> Result<K>
    where
        K: Serialize,
    {
        let body = encode(object)?;
        let request =
            self.collection.requests()?.replace_subresource(subresource, validate(name)?, parameters, body);
        self.send(map_build_error(request)?).await
    }

    /// Sends the whole object to its `status` subresource; returns the object as it is stored.
    pub async fn replace_status(&self, name: &str, parameters: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        self.replace_subresource("status", name, parameters, object).await
    }

    /// Posts to a subresource and decodes the response.
    pub async fn create_subresource<S: Serialize, T: Decode>(
        &self,
        subresource: &str,
        name: &str,
        parameters: &PostParams,
        body: &S,
    ) -> Result<T> {
        let body = encode(body)?;
        let request =
            self.collection.requests()?.create_subresource(subresource, validate(name)?, parameters, body);
        self.send(map_build_error(request)?).await
    }

    /// Changes an object; returns it as it is stored.
    pub async fn patch<P: Serialize>(
        &self,
        name: &str,
        parameters: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<K> {
        let request = self.collection.requests()?.patch(validate(name)?, parameters, patch);
        self.send(map_build_error(request)?).await
    }

    /// Changes the status of an object; returns the object as it is stored.
    pub async fn patch_status<P: Serialize>(
        &self,
        name: &str,
        parameters: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<K> {
        let request =
            self.collection.requests()?.patch_subresource("status", validate(name)?, parameters, patch);
        self.send(map_build_error(request)?).await
    }

    /// Deletes an object, or starts its graceful deletion.
    pub async fn delete(&self, name: &str, parameters: &DeleteParams) -> Result<()> {
        let request = self.collection.requests()?.delete(validate(name)?, parameters);
        request_text(&self.client, map_build_error(request)?).await.map(drop)
    }
}

/// The list and watch requests of an informer, for whole objects or their metadata.
pub(crate) struct ListWatch {
    client: Client,
    collection: Collection,
    only_metadata: bool,
    decode: Decoder<Received>,
}

impl ListWatch {
    pub(crate) fn metadata(client: Client, collection: Collection) -> Self {
        let decode = decode_shared::<PartialObjectMeta<DynamicObject>, true>;
        Self { client, collection, only_metadata: true, decode }
    }

    pub(crate) fn whole<K: Object, const PACKED: bool>(api: Api<K>) -> Self {
        Self {
            client: api.client,
            collection: api.collection,
            only_metadata: false,
            decode: decode_shared::<K, PACKED>,
        }
    }

    pub(crate) async fn list(&self, parameters: &ListParams) -> Result<List<Received>> {
        let build = if self.only_metadata { Request::list_metadata } else { Request::list };
        let request = map_build_error(build(self.collection.requests()?, parameters))?;

        let text = request_text(&self.client, accept_placeholders(request)).await?;
        decode_list(&text, self.decode).map_err(Error::SerdeError)
    }

    pub(crate) async fn watch(
        &self,
        parameters: &WatchParams,
        from: &str,
    ) -> Result<BoxStream<'static, Result<WatchEvent<Received>>>> {
        let build = if self.only_metadata { Request::watch_metadata } else { Request::watch };
        let request = map_build_error(build(self.collection.requests()?, parameters, from))?;

        let decoders = EventDecoders { existing: self.decode, deleted: undecodable::decode_deleted };
        stream_events(&self.client, accept_placeholders(request), decoders).await
    }
}

/// Asks for a placeholder instead of a failed list when the server cannot read a stored object.
fn accept_placeholders(mut request: http::Request<Vec<u8>>) -> http::Request<Vec<u8>> {
    request.headers_mut().insert(api_machinery::unreadable::HEADER, http::HeaderValue::from_static("true"));
    request
}

async fn stream_events<K: Send + 'static>(
    client: &Client,
    request: http::Request<Vec<u8>>,
    decoders: EventDecoders<K>,
) -> Result<BoxStream<'static, Result<WatchEvent<K>>>> {
    let lines = stream_lines(client, request).await?;
    Ok(lines.map(move |line| decode_event(line?.trim_end(), &decoders).map_err(Error::SerdeError)).boxed())
}

/// Streams the lines of a response.
async fn stream_lines(
    client: &Client,
    request: http::Request<Vec<u8>>,
) -> Result<BoxStream<'static, Result<String>>> {
    let body = Box::pin(client.request_stream(request).await?);
    let lines = stream::try_unfold(body, |mut body| async move {
        let mut line = String::new();
        (&mut body).take(MAX_EVENT_BYTES as u64).read_line(&mut line).await.map_err(Error::ReadEvents)?;
        match line.len() {
            0 => Ok(None),
            MAX_EVENT_BYTES => Err(Error::LinesCodecMaxLineLengthExceeded),
            _ => Ok(Some((line, body))),
        }
    });
    Ok(lines.boxed())
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::ConfigMap;

    const OBJECT: &str = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"a"},"data":{"k":"v"}}"#;

    #[test]
    fn a_list_is_taken_apart_and_each_object_decoded() {
        let text = format!(
            r#"{{"kind":"ConfigMapList","apiVersion":"v1","metadata":{{"resourceVersion":"7","continue":"x"}},"items":[{OBJECT}]}}"#
        );
        let list = List::<ConfigMap>::decode(&text).expect("a list");
        assert_eq!(list.metadata.resource_version.as_deref(), Some("7"));
        assert_eq!(list.metadata.continue_.as_deref(), Some("x"));
        assert_eq!(list.items[0].data.as_ref().expect("data")["k"], "v");
        for empty in [r#"{"items":null}"#, r#"{"items":[]}"#, "{}"] {
            assert!(List::<ConfigMap>::decode(empty).expect("a list").items.is_empty());
        }
    }

    #[test]
    fn a_stored_object_with_serde_jsons_reserved_key_does_not_fail_the_list() {
        let key = api_machinery::untrusted_json::RESERVED_KEY;
        let text = format!(r#"{{"items":[{{"metadata":{{"name":"a"}},"data":{{"{key}":"v"}}}}]}}"#);

        let list = List::<ConfigMap>::decode(&text).expect("a list");
        assert_eq!(list.items[0].data.as_ref().expect("data")[key], "v");
    }

    #[test]
    fn an_item_that_is_something_else_fails_the_list() {
        let text = r#"{"metadata":{},"items":[{"metadata":{"name":"a"},"data":7}]}"#;
        assert!(List::<ConfigMap>::decode(text).is_err());
    }

    #[test]
    fn watch_events_decode_by_type() {
        let event = |kind: &str, object: &str| {
            decode_event(
                &format!(r#"{{"type":"{kind}","object":{object}}}"#),
                &EventDecoders { existing: ConfigMap::decode, deleted: ConfigMap::decode },
            )
        };
        assert!(matches!(event("ADDED", OBJECT), Ok(WatchEvent::Added(_))));
        assert!(matches!(event("MODIFIED", OBJECT), Ok(WatchEvent::Modified(_))));
        assert!(matches!(event("DELETED", OBJECT), Ok(WatchEvent::Deleted(_))));
        let bookmark = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"resourceVersion":"9"}}"#;
        match event("BOOKMARK", bookmark) {
            Ok(WatchEvent::Bookmark(bookmark)) => assert_eq!(bookmark.metadata.resource_version, "9"),
            other => panic!("{other:?}"),
        }
        match event("ERROR", r#"{"kind":"Status","status":"Failure","reason":"Expired","code":410}"#) {
            Ok(WatchEvent::Error(status)) => assert_eq!(status.code, 410),
            other => panic!("{other:?}"),
        }
        assert!(matches!(event("ADDED", &format!(r#"{OBJECT},"more":{{}}"#)), Ok(WatchEvent::Added(_))));
        assert!(event("SOMETHING", OBJECT).is_err());
        assert!(event("ADDED", "7").is_err());
    }

    #[test]
    fn a_write_yields_its_name_and_version_in_any_field_order() {
        let metadata = r#""metadata":{"labels":{"name":"x"},"name":"a","resourceVersion":"7"}"#;
        for text in [format!(r#"{{{metadata},"data":7}}"#), format!(r#"{{"data":7,{metadata}}}"#)] {
            let written = Written::decode(&text).expect("a response");
            assert_eq!((written.name.as_str(), written.resource_version.as_deref()), ("a", Some("7")));
        }
    }
}
