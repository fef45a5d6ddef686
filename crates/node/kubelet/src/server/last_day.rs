//! `/lastDay?namespace=…&kind=…&name=…`: the API server reads an object's records with POST, and erases them with DELETE.
//!
//! It then shows each user only a part of them. A GET would show all to those who may only read `nodes/proxy`.

use http::{Method, Response, StatusCode};
use serde_json::json;

use super::{Body, ServerState, text_response};
use crate::node::last_day::Selector;
use crate::shared::log_reader::parse_query;

pub(super) const PATH: &str = "lastDay";

pub(super) async fn serve(server: &ServerState, method: &Method, query: &str) -> Response<Body> {
    let parameters = parse_query(query);
    let parameter = |wanted: &str| {
        parameters.iter().find(|(name, _)| name == wanted).map_or_default(|(_, value)| value.clone())
    };
    let selector =
        Selector { namespace: parameter("namespace"), kind: parameter("kind"), name: parameter("name") };

    let records = &server.last_day;
    let outcome = match *method {
        _ if !records.is_enabled() && *method == Method::POST => {
            return text_response(StatusCode::NOT_FOUND, "this node keeps no records of the last day");
        }
        Method::POST => records.read(selector).await.and_then(|report| Ok(serde_json::to_string(&report)?)),
        Method::DELETE => records.forget(selector).await.map(|count| json!({"erased": count}).to_string()),
        _ => return text_response(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed"),
    };

    match outcome {
        Ok(document) => text_response(StatusCode::OK, document),
        Err(error) => {
            tracing::warn!(%error, "failed to access the records of the last day");
            text_response(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
        }
    }
}
