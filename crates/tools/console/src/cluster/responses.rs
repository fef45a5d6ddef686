//! Recent responses to the rules of `skiff why`, which run again whenever a watched object changes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::header::ACCEPT;
use http::{Request, Response};
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api;

const MAX_RESPONSES: usize = 4096;
const MAX_BYTES: usize = 32 << 20;

struct Cached {
    response: Response<Bytes>,
    expires: Instant,
}

#[derive(Default)]
pub struct Responses(Mutex<BTreeMap<String, Cached>>);

impl Responses {
    /// Sends a GET, unless it was sent within `max_age` and with the same `version`. Refusals are kept too.
    pub async fn get(
        &self,
        client: &Client,
        request: Request<Body>,
        max_age: Duration,
        version: u64,
    ) -> Result<Response<Body>, kube::Error> {
        let key = format!("{} {:?} {version}", request.uri(), request.headers().get(ACCEPT));
        if let Some(cached) = self.0.lock().get(&key).filter(|cached| Instant::now() < cached.expires) {
            return Ok(cached.response.clone().map(Body::from));
        }

        let (head, body) = client.send(request).await?.into_parts();
        let body = api::collect(body).await.map_err(|error| kube::Error::Service(error.into()))?;
        let response = Response::from_parts(head, Bytes::from(body));

        self.evict_expired();
        let mut all = self.0.lock();
        let bytes: usize = all.values().map(|cached| cached.response.body().len()).sum();
        if all.len() < MAX_RESPONSES && bytes + response.body().len() <= MAX_BYTES {
            all.insert(key, Cached { response: response.clone(), expires: Instant::now() + max_age });
        }
        Ok(response.map(Body::from))
    }

    pub fn evict_expired(&self) {
        let now = Instant::now();
        self.0.lock().retain(|_, cached| now < cached.expires);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_is_repeated_only_when_it_expires_or_its_version_changes() {
        let mut count = 0_u8;
        let server = tower::service_fn(move |_: Request<Body>| {
            count += 1;
            std::future::ready(Ok::<_, kube::Error>(Response::new(Body::from(vec![count]))))
        });
        let client = Client::new(server, "default");
        let responses = Responses::default();
        let max_age = Duration::from_secs(5);
        let read = async |version| {
            let response = responses.get(&client, Request::new(Body::empty()), max_age, version).await;
            api::collect(response.expect("a response").into_body()).await.expect("a body")[0]
        };

        assert_eq!([read(0).await, read(0).await, read(1).await], [1, 1, 2]);
        tokio::time::sleep(max_age).await;
        assert_eq!(read(1).await, 3);
    }
}
