//! An API server that serves lists and watches from a log of changes, and can fail or delay them.

use std::collections::BTreeMap;
use std::convert::Infallible;

use api_client::Context;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use serde_json::{Value, json};
use tokio::sync::watch;

type Body = UnsyncBoxBody<Bytes, Infallible>;

#[derive(Default)]
pub struct State {
    /// Resource and watch event; the resourceVersion is the index plus one.
    log: Vec<(String, Value)>,
    /// The status code of all further reads.
    pub failure: Option<u16>,
    pub watches_stalled: bool,
    pub resources_read: Vec<String>,
    pub events: String,
}

#[derive(Clone, Default)]
pub struct FakeApi(pub watch::Sender<State>);

impl FakeApi {
    pub fn put(&self, resource: &str, object: &Value) {
        self.append(resource, "MODIFIED", object.clone());
    }

    pub fn delete(&self, resource: &str, object: &Value) {
        self.append(resource, "DELETED", object.clone());
    }

    fn append(&self, resource: &str, change: &str, mut object: Value) {
        self.0.send_modify(|state| {
            object["metadata"]["resourceVersion"] = (state.log.len() + 1).to_string().into();
            state.log.push((resource.to_owned(), json!({"type": change, "object": object})));
        });
    }

    pub fn context(&self) -> Context {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let api = api.clone();
            async move {
                if request.method() == "GET" {
                    return Ok::<_, tower::BoxError>(api.read(request.uri()));
                }
                let event = request.into_body().collect_bytes().await?;
                api.0.send_modify(|state| state.events.push_str(&String::from_utf8_lossy(&event)));
                Ok(Response::new(Full::new(event).boxed_unsync()))
            }
        });
        Context {
            client: kube::Client::new(service, "default"),
            clock: Clock::system(),
            entropy: Entropy::seeded(1),
            tasks: Default::default(),
            shutdown: Default::default(),
        }
    }

    fn read(&self, uri: &Uri) -> Response<Body> {
        let respond = |code: u16, body: Value| {
            Response::builder()
                .status(code)
                .body(Full::new(Bytes::from(body.to_string())).boxed_unsync())
                .unwrap()
        };
        self.0.send_modify(|state| {
            state.resources_read.extend(uri.path().rsplit('/').next().map(str::to_owned))
        });
        let state = self.0.borrow();
        if let Some(code) = state.failure {
            return respond(
                code,
                json!({"kind": "Status", "status": "Failure", "code": code, "message": "refused"}),
            );
        }
        if parameter(uri, "watch=").is_some() {
            return self.watch(uri.clone());
        }
        let mut objects = BTreeMap::new();
        for (_, event) in state.log.iter().filter(|entry| selects(uri, entry)) {
            let metadata = &event["object"]["metadata"];
            let key = (metadata["namespace"].as_str(), metadata["name"].as_str());
            objects.insert(key, (event["type"] != "DELETED").then_some(&event["object"]));
        }
        let items: Vec<_> = objects.into_values().flatten().collect();
        respond(200, json!({"metadata": {"resourceVersion": state.log.len().to_string()}, "items": items}))
    }

    fn watch(&self, uri: Uri) -> Response<Body> {
        let from: usize = parameter(&uri, "resourceVersion=").unwrap().parse().unwrap();
        let frames =
            futures::stream::unfold((self.0.subscribe(), uri, from), |(mut states, uri, from)| async move {
                let next = |state: &State| state.log[from..].iter().position(|entry| selects(&uri, entry));
                let state =
                    states.wait_for(|state| !state.watches_stalled && next(state).is_some()).await.ok()?;
                let index = from + next(&state)?;
                let frame = http_body::Frame::data(Bytes::from(format!("{}\n", state.log[index].1)));
                drop(state);
                Some((Ok(frame), (states, uri, index + 1)))
            });
        Response::new(StreamBody::new(frames).boxed_unsync())
    }
}

fn parameter<'a>(uri: &'a Uri, prefix: &str) -> Option<&'a str> {
    uri.query()?.split_once(prefix)?.1.split('&').next()
}

fn selects(uri: &Uri, (resource, event): &(String, Value)) -> bool {
    let name = parameter(uri, "metadata.name%3D").and_then(|terms| terms.split("%2C").next());
    uri.path().ends_with(&format!("/{resource}"))
        && name.is_none_or(|name| event["object"]["metadata"]["name"] == name)
}
