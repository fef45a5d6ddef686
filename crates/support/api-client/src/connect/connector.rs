//! Opens connections to an API server, with `http_client`'s connector.

use std::os::fd::AsFd as _;
use std::sync::{Arc, OnceLock};

use http::Uri;
use http_client::dial::{Attempt, Dialer, dial_tcp};
use http_client::{ClientOptions, Opened, Protocols, Proxies};
use rustls::ClientConfig;
use tower::BoxError;
use transport::stream::Stream;

use crate::failover::Failover;

/// A second handle to a connection's socket, with which a failover closes it.
pub(super) type Socket = Arc<std::net::TcpStream>;

/// The settings for connecting to one cluster.
#[derive(Clone)]
pub(super) struct Connector {
    pub(super) proxies: Proxies,
    /// As in client-go, it also verifies an HTTPS proxy.
    pub(super) tls: Arc<ClientConfig>,
    pub(super) protocols: Protocols,
    /// The name that the server's certificate must have, if not the URL's host.
    pub(super) server_name: Option<String>,
    pub(super) failover: Option<Arc<Failover>>,
}

impl Connector {
    /// The socket is `None` without a failover.
    pub(super) async fn open(self, server: &Uri) -> Result<(Opened, Option<Socket>), BoxError> {
        let socket = Arc::new(OnceLock::new());
        let connector = http_client::Connector::new(ClientOptions {
            tls: Some(self.tls),
            server_name: self.server_name,
            proxies: self.proxies,
            dialer: self.failover.map(|_| Box::new(SocketKeeper(socket.clone())) as Box<dyn Dialer>),
        });

        // A plain conversion would hide the type of the outermost error from callers.
        let opened = connector.open(server, self.protocols).await;
        let opened = opened.map_err(anyhow::Error::reallocate_into_boxed_dyn_error_without_backtrace)?;
        Ok((opened, socket.get().cloned()))
    }
}

/// Dials as usual, and keeps a handle to the socket.
struct SocketKeeper(Arc<OnceLock<Socket>>);

impl Dialer for SocketKeeper {
    fn dial<'a>(&'a self, host: &'a str, port: u16) -> Attempt<'a> {
        Box::pin(async move {
            let stream = dial_tcp(host, port).await?;
            let handle = stream.as_fd().try_clone_to_owned()?;
            self.0.get_or_init(|| Arc::new(handle.into()));
            Ok(Box::new(stream) as Stream)
        })
    }
}
