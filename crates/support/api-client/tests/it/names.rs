//! Whatever a name contains, it changes neither the path nor the selector of a request.

use std::convert::Infallible;
use std::sync::mpsc;

use api_client::metadata_api::MetadataApi;
use api_client::{Api, selector};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ApiResource, DeleteParams, Patch, PatchParams, PostParams};
use kube::client::Body;
use serde_json::json;

/// Calls each method that takes a name. Returns how many succeeded, and the URLs that were requested.
async fn call_all(namespace: &str, name: &str) -> (usize, Vec<http::Uri>) {
    let (sender, requested) = mpsc::channel();
    let service = tower::service_fn(move |request: http::Request<Body>| {
        sender.send(request.uri().clone()).expect("the test is running");
        async { Ok::<_, Infallible>(http::Response::new(Body::from(br#"{"metadata":{}}"#.to_vec()))) }
    });
    let client = kube::Client::new(service, "default");
    let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let metadata = MetadataApi::new(client, Some(namespace), &ApiResource::erase::<ConfigMap>(&()));

    let object = ConfigMap::default();
    let patch = Patch::Merge(json!({}));
    let outcomes = [
        api.get(name).await.is_ok(),
        api.get_opt(name).await.is_ok_and(|found| found.is_some()),
        api.put(name, &object).await.is_ok(),
        api.put_status(name, &object).await.is_ok(),
        api.merge(name, json!({})).await.is_ok(),
        api.replace(name, &PostParams::default(), &object).await.is_ok(),
        api.replace_status(name, &PostParams::default(), &object).await.is_ok(),
        api.create_subresource::<_, ()>("status", name, &PostParams::default(), &object).await.is_ok(),
        api.patch(name, &PatchParams::default(), &patch).await.is_ok(),
        api.patch_status(name, &PatchParams::default(), &patch).await.is_ok(),
        api.delete(name, &DeleteParams::default()).await.is_ok(),
        metadata.get_metadata(name).await.is_ok(),
        metadata.patch_metadata(name, &PatchParams::default(), &patch).await.is_ok(),
        metadata.delete(name, &DeleteParams::default()).await.is_ok(),
    ];
    (outcomes.into_iter().filter(|is_ok| *is_ok).count(), requested.try_iter().collect())
}

#[tokio::test]
async fn a_name_stays_one_segment() {
    for name in ["a?watch=true&", "#é \n", "a:b.c-d"] {
        let (succeeded, requested) = call_all(name, name).await;

        assert_eq!((succeeded, requested.len()), (14, 14), "{name}");
        for uri in requested {
            let path = uri.path().trim_end_matches("/status");
            let decode = |segment| percent_encoding::percent_decode_str(segment).decode_utf8_lossy();
            let segments: Vec<_> = path.split('/').map(decode).collect();
            assert_eq!(segments, ["", "api", "v1", "namespaces", name, "configmaps", name]);
            assert_eq!(uri.query().unwrap_or_default(), "");
        }
    }
}

#[tokio::test]
async fn an_impossible_name_is_not_sent() {
    for name in ["", ".", "..", "../secrets/a", "a/status", "%2e%2e"] {
        assert_eq!(call_all("default", name).await, (0, Vec::new()), "the name {name:?}");
        assert_eq!(call_all(name, "a").await, (0, Vec::new()), "the namespace {name:?}");
    }
}

#[test]
fn a_name_stays_one_term() {
    let parameters = selector::list_params(&selector::named(r"a,type=b\"));
    assert_eq!(parameters.field_selector.as_deref(), Some(r"metadata.name=a\,type\=b\\"));
}
