//! `/metrics` and `/metrics/slis`.

use bytes::Bytes;
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use instrumentation::{API_SERVER, Component, Kind, Page, write_build_info};

use super::health::{self, HealthChecks};
use crate::proxy::aggregation::local::{GROUP, PLURAL};
use crate::storage::watch::{Cache, Selection};
use crate::types::body;
use crate::types::{Body, BoxError};

/// Serves `/metrics`. The page has megabytes, so it is written as the client reads it.
pub fn serve(cache: &Cache, version: &str) -> Response<Body> {
    crate::types::metrics::create_series();
    cache.remove_stale_metrics();

    let mut page = Page::default();
    write_build_info(&mut page, version);
    let help = "The newest revision that the watch cache holds.";
    page.family("skiff_store_revision", Kind::Gauge, help).add(&[], cache.revision() as f64, None);
    write_object_counts(cache, &mut page);
    write_api_services(cache, &mut page);

    let frames = API_SERVER
        .chunks()
        .chain([page])
        .map(|page| Ok::<_, BoxError>(Frame::data(Bytes::from(page.text()))));
    respond(StreamBody::new(futures::stream::iter(frames)).boxed_unsync())
}

/// Serves `/metrics/slis`. It runs the checks, so that the results are current even if nothing else probes the server.
pub async fn serve_slis(checks: &HealthChecks) -> Response<Body> {
    health::run_all(checks).await;
    respond(body::full(Component::ApiServer.slis_page().text()))
}

fn respond(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(instrumentation::CONTENT_TYPE));
    response
}

fn write_object_counts(cache: &Cache, page: &mut Page) {
    let counts = cache.object_counts();
    page.family("apiserver_resource_objects", Kind::Gauge, "[ALPHA] Stored objects, by group and resource.");
    for (resource, count) in &counts {
        page.add(&[("group", &resource.group), ("resource", &resource.plural)], *count as f64, None);
    }

    page.family("apiserver_storage_objects", Kind::Gauge, "[STABLE] Stored objects, by resource.");
    for (resource, count) in &counts {
        let name = format!("{}.{}", resource.plural, resource.group);
        page.add(&[("resource", name.trim_end_matches('.'))], *count as f64, None);
    }
}

fn write_api_services(cache: &Cache, page: &mut Page) {
    let Some(services) = cache.by_name(GROUP, PLURAL) else { return };
    page.family(
        "aggregator_unavailable_apiservice",
        Kind::Gauge,
        "[ALPHA] 1 if an APIService is unavailable.",
    );

    for service in services.list(&Selection::all("")) {
        let is_available =
            service.shared_value().is_some_and(|content| crate::proxy::aggregation::is_available(&content));
        page.add(&[("name", service.name())], f64::from(u8::from(!is_available)), None);
    }
}
