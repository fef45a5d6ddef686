//! Upgrades a request of the volume controller to a session.

use std::sync::Arc;

use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use small_code::SpawnBoxed;

use super::{Body, ServerState, text_response};
use crate::volumes::sessions::{NodeVolumes, SESSION_PROTOCOL, SessionHandler};

pub(super) fn serve(
    server: &ServerState,
    (handler, volumes): (Arc<dyn SessionHandler>, NodeVolumes),
    mut request: Request<Incoming>,
) -> Response<Body> {
    // Monitoring tools often may get `nodes/proxy`.
    if request.method() != Method::POST {
        return text_response(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
    }
    let is_known = request.headers().get(UPGRADE).is_some_and(|protocol| protocol == SESSION_PROTOCOL);
    let (true, Some(upgrade)) = (is_known, request.extensions_mut().remove::<OnUpgrade>()) else {
        return text_response(
            StatusCode::BAD_REQUEST,
            format!("an upgrade to {SESSION_PROTOCOL} is required"),
        );
    };
    let Ok(permit) = server.streams.clone().try_acquire_owned() else {
        return text_response(StatusCode::TOO_MANY_REQUESTS, "too many streams");
    };

    let session = async move {
        match upgrade.await {
            Ok(upgraded) => handler.serve(Box::new(TokioIo::new(upgraded)), volumes).await,
            Err(error) => tracing::debug!(%error, "the client disconnected before the volume session began"),
        }
        drop(permit);
    };
    server.context.tasks.spawn_isolated(server.context.shutdown.clone().run_until_cancelled_owned(session));

    let mut response = text_response(StatusCode::OK, "");
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(SESSION_PROTOCOL));
    response
}
