//! A mock API server: it returns scripted responses in order, and records the requests.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use api_client::Context;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use bytes::Bytes;
use futures::StreamExt;
use http_body::Frame;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

type Body = BoxBody<Bytes, std::convert::Infallible>;

/// One scripted response.
pub enum Reply {
    /// A whole body.
    Json(u16, Value),
    /// Watch events, after which the stream ends.
    Ends(Vec<Value>),
    /// Watch events, after which the stream stays open and silent.
    Stays(Vec<Value>),
}

impl Reply {
    fn respond(self) -> http::Response<Body> {
        let lines = |events: Vec<Value>| {
            let frames = events.into_iter().map(|event| Ok(Frame::data(Bytes::from(format!("{event}\n")))));
            futures::stream::iter(frames)
        };
        let (status, body) = match self {
            Reply::Json(status, value) => (status, Full::new(Bytes::from(value.to_string())).boxed()),
            Reply::Ends(events) => (200, BodyExt::boxed(StreamBody::new(lines(events)))),
            Reply::Stays(events) => {
                (200, BodyExt::boxed(StreamBody::new(lines(events).chain(futures::stream::pending()))))
            }
        };
        http::Response::builder().status(status).body(body).expect("a response")
    }
}

/// The script and the record.
#[derive(Clone, Default)]
pub struct Api {
    script: Arc<Mutex<VecDeque<Reply>>>,
    requested: Arc<Mutex<Vec<String>>>,
}

impl Api {
    pub fn of(script: impl IntoIterator<Item = Reply>) -> Self {
        let api = Self::default();
        api.script.lock().expect("no test panicked").extend(script);
        api
    }

    /// A client of the fake server. Requests after the end of the script get no response.
    pub fn client(&self) -> kube::Client {
        let api = self.clone();
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let query = request.uri().query().unwrap_or_default().to_owned();
            api.requested.lock().expect("no test panicked").push(query);
            let response = api.script.lock().expect("no test panicked").pop_front();
            async move {
                match response {
                    Some(response) => Ok::<_, tower::BoxError>(response.respond()),
                    None => std::future::pending().await,
                }
            }
        });
        kube::Client::new(service, "default")
    }

    /// The value of a query parameter in each request, or `-` if absent.
    pub fn requested(&self, parameter: &str) -> Vec<String> {
        let value = |query: &String| {
            let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
            pairs.filter(|(name, _)| *name == parameter).map(|(_, value)| value.to_owned()).next()
        };
        let requested = self.requested.lock().expect("no test panicked");
        requested.iter().map(|query| value(query).unwrap_or_else(|| "-".to_owned())).collect()
    }
}

/// A component context for tests.
pub fn context(client: kube::Client, shutdown: CancellationToken) -> Context {
    let start = "2026-01-01T00:00:00Z".parse().expect("a time");
    let clock = Clock::simulated(start);
    let entropy = Entropy::seeded(1);
    Context { client, clock, entropy, tasks: TaskTracker::new(), shutdown }
}
