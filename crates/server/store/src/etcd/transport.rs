//! The gRPC connection to one etcd member. It is opened on first use, and again after it breaks.

use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;
use transport::cork::Corked;

use super::auth::{AuthenticateResponse, EtcdUser, Session, Token, needs_new_token};
use super::failure::{Failure, classify};
use super::messages::{WatchRequest, WatchResponse};
use super::options::EtcdTls;
use crate::error::StoreError;

pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
/// The timeout of a connection with its TLS handshake. Calls try other members meanwhile.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// etcd disconnects clients that ping more often than every five seconds.
const PING_INTERVAL: Duration = Duration::from_secs(6);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest response: one page of a list, or one fragment of a watch response.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// One etcd member.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) address: Arc<str>,
    channel: Channel,
    session: Option<Arc<Session>>,
    needs_leader: bool,
}

impl Member {
    /// Creates a member without connecting to it.
    pub(crate) fn new(
        address: &str,
        tls: Option<&EtcdTls>,
        user: Option<&EtcdUser>,
    ) -> Result<Member, StoreError> {
        let invalid = |why: &str| StoreError::InvalidOptions(format!("etcd endpoint {address:?}: {why}"));
        let uri: Uri = address.parse().map_err(|_| invalid("not a URL such as https://10.0.0.1:2379"))?;
        let tls = match (uri.scheme_str(), tls) {
            (Some("http"), _) => None,
            (Some("https"), Some(tls)) => Some(TlsConnector::from(tls.config.clone())),
            (Some("https"), None) => return Err(invalid("https needs a CA file to verify etcd")),
            _ => return Err(invalid("it begins neither with https:// nor with http://")),
        };

        let host = uri.host().ok_or_else(|| invalid("it names no host"))?.to_owned();
        if !matches!(uri.path(), "" | "/") {
            return Err(invalid("it has a path"));
        }
        let port = uri.port_u16().unwrap_or(2379);

        let connector = tower::service_fn(move |_: Uri| connect(host.clone(), port, tls.clone()));
        // The connector handles TLS. The origin only sets the requests' authority.
        let channel = Endpoint::from_static("http://etcd")
            .origin(uri.clone())
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .connect_with_connector_lazy(connector);

        Ok(Member {
            address: address.into(),
            channel,
            session: user.cloned().map(Session::new).map(Arc::new),
            needs_leader: true,
        })
    }

    /// The same member, for requests that it can serve from its own state.
    pub(crate) fn without_quorum(&self) -> Member {
        Member { needs_leader: false, ..self.clone() }
    }

    fn with_headers<Q>(&self, request: Q, token: Token) -> Request<Q> {
        let mut request = Request::new(request);
        if self.needs_leader {
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        if let Some(token) = token {
            request.metadata_mut().insert("token", token);
        }
        request
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        grpc.ready().await.map_err(|error| Status::from_error(Box::new(error)))?;
        Ok(grpc)
    }

    /// The token for the next call. Authenticates if there is a user and no token.
    async fn token(&self) -> Result<Token, Failure> {
        let Some(session) = &self.session else { return Ok(None) };
        if let Some(token) = session.token() {
            return Ok(token);
        }

        let send = |request| self.send::<_, AuthenticateResponse>(AUTHENTICATE, request, None);
        Box::pin(session.authenticate(send)).await
    }

    /// Makes the next call authenticate again. etcd cancels a watch with an expired token as if it were not permitted.
    pub(crate) fn discard_token(&self) {
        if let Some(session) = &self.session
            && let Some(token) = session.token()
        {
            session.discard(&token);
        }
    }

    fn handle_error_status(&self, status: &Status, token: &Token) -> Failure {
        match &self.session {
            Some(session) if needs_new_token(status) => {
                session.discard(token);
                Failure::Refused(status.message().to_owned())
            }
            _ => classify(status),
        }
    }

    async fn send<Q, A>(&self, path: &'static str, request: Q, token: Token) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = self.ready().await?;
        let codec = ProstCodec::<Q, A>::default();
        let response =
            grpc.unary(self.with_headers(request, token), PathAndQuery::from_static(path), codec).await?;
        Ok(response.into_inner())
    }

    /// A unary call. A member without a leader rejects it at once instead of waiting.
    pub(crate) async fn unary<Q, A>(&self, path: &'static str, request: Q) -> Result<A, Failure>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let token = self.token().await?;
        self.send(path, request, token.clone())
            .await
            .map_err(|status| self.handle_error_status(&status, &token))
    }

    /// A watch; the member closes it when it loses its leader.
    pub(crate) async fn watch(
        &self,
        create: WatchRequest,
    ) -> Result<tonic::Streaming<WatchResponse>, Failure> {
        use futures::StreamExt;

        let token = self.token().await?;
        let failure = |status: Status| self.handle_error_status(&status, &token);
        let mut grpc = self.ready().await.map_err(failure)?;

        let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
        // The request stream must stay open for the duration of the watch.
        let requests = futures::stream::iter([create]).chain(futures::stream::pending());
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let request = self.with_headers(requests, token.clone());
        let response = grpc.streaming(request, path, codec).await.map_err(failure)?;
        Ok(response.into_inner())
    }
}

async fn connect(
    host: String,
    port: u16,
    tls: Option<TlsConnector>,
) -> std::io::Result<TokioIo<Box<dyn Io>>> {
    let connecting = async {
        let unbracketed = host.trim_start_matches('[').trim_end_matches(']');
        let socket = TcpStream::connect((unbracketed, port)).await?;
        socket.set_nodelay(true)?;

        let Some(tls) = tls else { return Ok(Box::new(Corked::new(socket)) as Box<dyn Io>) };
        let name =
            rustls::pki_types::ServerName::try_from(unbracketed.to_owned()).map_err(std::io::Error::other)?;
        Ok(Box::new(Corked::new(tls.connect(name, socket).await?)) as Box<dyn Io>)
    };

    match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connected) => connected.map(TokioIo::new),
        Err(_) => Err(std::io::Error::new(
            std::io::ErrorKind::TimedOut,
            format!("no connection within {} s", CONNECT_TIMEOUT.as_secs()),
        )),
    }
}
