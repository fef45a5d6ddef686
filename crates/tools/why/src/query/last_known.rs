//! Goes on with the last known state while a server's store has no quorum, and says so.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api_machinery::last_known::HEADER;
use http::{HeaderValue, Method, Request};
use kube::Client;
use kube::client::Body;

use crate::explanation::Cause;

/// A client whose reads accept the last known state, which only an administrator gets.
pub struct LastKnownReader {
    /// Sends the requests.
    pub client: Client,
    was_served: Arc<AtomicBool>,
}

impl LastKnownReader {
    /// Wraps a client. Its writes are unchanged.
    pub fn new(client: &Client) -> LastKnownReader {
        let was_served = Arc::new(AtomicBool::new(false));
        let (client, flag) = (client.clone(), was_served.clone());
        let service = tower::service_fn(move |mut request: Request<Body>| {
            if request.method() == Method::GET {
                request.headers_mut().insert(HEADER, HeaderValue::from_static("true"));
            }

            let (client, flag) = (client.clone(), flag.clone());
            async move {
                let response = client.send(request).await?;
                flag.fetch_or(response.headers().contains_key(HEADER), Ordering::Relaxed);
                Ok::<_, kube::Error>(response)
            }
        });
        LastKnownReader { client: Client::new(service, "default"), was_served }
    }

    /// The cause to add to an explanation, if any response so far was the last known state.
    ///
    /// It is a problem and not a note, because nothing that was read shows that the object is healthy now.
    pub(crate) fn staleness(&self) -> Option<Cause> {
        let cause = || {
            Cause::new("the store has no quorum: this is the last known state, and may be out of date")
                .fix("Start the servers that are down, or restore their connection. `skiff etcd list` on a server shows them.")
        };
        self.was_served.load(Ordering::Relaxed).then(cause)
    }
}
