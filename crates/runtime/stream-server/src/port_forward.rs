//! A session of port forwarding. Each TCP connection has a stream for its data, and one for an error message.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::{Bytes, BytesMut};
use small_code::SpawnBoxedInSet;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::backend::Backend;
use crate::connection::{
    CHUNK_BYTES, Client, Event, Outgoing, QUEUE_LENGTH, STREAM_CREATION_TIMEOUT, Writer,
};
use crate::headers::StreamHeaders;

/// The limit on a session's open connections.
const MAX_CONNECTIONS: usize = 1024;
/// How long a pod may stay silent after the client's end of data. The protocol does not tell a half-close from a close.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The session's handle on a connection.
struct DataStream {
    /// `None` after the client's end of data.
    upload: Option<mpsc::Sender<Bytes>>,
    reset: CancellationToken,
}

/// A SPDY stream that waits for the other of its pair.
struct Unpaired {
    stream: u32,
    /// Only a data stream has one.
    connection: Option<Connection>,
    expires: Instant,
}

pub(crate) struct ForwardSession {
    client: Client,
    backend: Arc<dyn Backend>,
    sandbox: Arc<str>,
    data_streams: BTreeMap<u32, DataStream>,
    /// By request ID.
    unpaired: BTreeMap<String, Unpaired>,
    /// Each task returns the ID of its data stream.
    connections: JoinSet<u32>,
}

impl ForwardSession {
    pub fn new(client: Client, backend: Arc<dyn Backend>, sandbox: &str) -> Self {
        Self {
            client,
            backend,
            sandbox: sandbox.into(),
            data_streams: BTreeMap::new(),
            unpaired: BTreeMap::new(),
            connections: JoinSet::new(),
        }
    }

    /// Forwards one connection to each port, and ends with the last of them.
    pub async fn run_over_websocket(mut self, ports: &[i32]) -> anyhow::Result<()> {
        for (data_stream, port) in (0..).step_by(2).zip(ports) {
            let port = u16::try_from(*port)?;
            let error_stream = data_stream + 1;
            // The first message of each channel names its port.
            for stream in [data_stream, error_stream] {
                self.client.writer.write(stream, Bytes::copy_from_slice(&port.to_le_bytes())).await;
            }

            let connection = self.prepare_connection(data_stream, port);
            self.connections.spawn_isolated(connection.run(error_stream));
        }
        self.dispatch_while(|session| !session.connections.is_empty()).await
    }

    /// Forwards a connection for each pair of streams, until the client disconnects.
    pub async fn run_over_spdy(self) -> anyhow::Result<()> {
        self.dispatch_while(|_| true).await
    }

    async fn dispatch_while(mut self, condition: fn(&Self) -> bool) -> anyhow::Result<()> {
        while condition(&self) {
            let expiry = self.unpaired.values().map(|unpaired| unpaired.expires).min();
            tokio::select! {
                // A stream that was queued behind a slow connection's data is not late.
                biased;
                Some(finished) = self.connections.join_next() => {
                    self.data_streams.remove(&finished?);
                }
                event = self.client.events.recv() => match event {
                    Some(event) => self.handle(event).await,
                    None => break,
                },
                () = sleep_until(expiry.unwrap_or_else(Instant::now)), if expiry.is_some() => {
                    self.expire_unpaired().await;
                }
            }
        }

        // The pod still gets what the client sent before it left. The caller limits this.
        self.data_streams.clear();
        while self.connections.join_next().await.transpose()?.is_some() {}
        Ok(())
    }

    async fn handle(&mut self, event: Event) {
        match event {
            Event::Open(stream, headers) => {
                if let Err(error) = self.open_stream(stream, headers).await {
                    tracing::info!(%error, sandbox = ?self.sandbox, "refused a port-forward stream");
                    self.client.writer.send(Outgoing::Refuse(stream)).await;
                }
            }
            Event::Data(stream, bytes) => self.upload(stream, bytes).await,
            Event::Close(stream) => {
                if let Some(data_stream) = self.data_streams.get_mut(&stream) {
                    data_stream.upload = None;
                }
            }
            Event::Reset(stream) => {
                if let Some(data_stream) = self.data_streams.remove(&stream) {
                    data_stream.reset.cancel();
                }
            }
        }
    }

    /// The protocols have no flow control, so a pod that does not read holds up the whole session, as upstream.
    async fn upload(&mut self, stream: u32, bytes: Bytes) {
        let Some(DataStream { upload: Some(upload), .. }) = self.data_streams.get(&stream) else { return };
        if upload.capacity() == 0 && self.unpaired.values().any(|unpaired| unpaired.stream == stream) {
            // Nothing empties the queue before the error stream is open, and waiting would keep that from being seen.
            self.unpaired.retain(|_, unpaired| unpaired.stream != stream);
            self.data_streams.remove(&stream);
            self.client.writer.send(Outgoing::Refuse(stream)).await;
        } else if upload.send(bytes).await.is_err() {
            tracing::trace!(stream, "discarded data for a connection that the pod has closed");
        }
    }

    async fn open_stream(&mut self, stream: u32, headers: StreamHeaders) -> anyhow::Result<()> {
        let Ok(port @ 1..) = headers.port.parse::<u16>() else {
            bail!("the port must be between 1 and 65535");
        };
        let is_data = headers.stream_type == "data";
        ensure!(is_data || headers.stream_type == "error", "the stream type must be data or error");

        let mut request_id = headers.request_id;
        if request_id.is_empty() {
            // Old clients send none, and open the data stream right after the error stream.
            let error_stream = if is_data { stream.saturating_sub(2) } else { stream };
            request_id = error_stream.to_string();
        }
        if let Some(other) = self.unpaired.get(&request_id) {
            ensure!(other.connection.is_some() != is_data, "the request already has a stream of this type");
        } else {
            let open = self.connections.len() + self.unpaired.len();
            ensure!(open < MAX_CONNECTIONS, "the session already has {MAX_CONNECTIONS} connections");
        }

        self.client.writer.send(Outgoing::Accept(stream)).await;
        let connection = if is_data { Some(self.prepare_connection(stream, port)) } else { None };
        let Some(other) = self.unpaired.remove(&request_id) else {
            let expires = Instant::now() + STREAM_CREATION_TIMEOUT;
            self.unpaired.insert(request_id, Unpaired { stream, connection, expires });
            return Ok(());
        };

        let error_stream = if is_data { other.stream } else { stream };
        let connection = connection.or(other.connection).context("the request has no data stream")?;
        self.connections.spawn_isolated(connection.run(error_stream));
        Ok(())
    }

    async fn expire_unpaired(&mut self) {
        for (request_id, unpaired) in std::mem::take(&mut self.unpaired) {
            if unpaired.expires > Instant::now() {
                self.unpaired.insert(request_id, unpaired);
                continue;
            }

            if unpaired.connection.is_none() {
                self.client.writer.write(unpaired.stream, "timed out waiting for streams".into()).await;
            }
            self.data_streams.remove(&unpaired.stream);
            self.client.writer.send(Outgoing::Close(unpaired.stream)).await;
        }
    }

    fn prepare_connection(&mut self, data_stream: u32, port: u16) -> Connection {
        let (sender, upload) = mpsc::channel(QUEUE_LENGTH);
        let reset = CancellationToken::new();
        self.data_streams.insert(data_stream, DataStream { upload: Some(sender), reset: reset.clone() });

        Connection {
            backend: self.backend.clone(),
            sandbox: self.sandbox.clone(),
            writer: self.client.writer.clone(),
            port,
            data_stream,
            upload,
            reset,
        }
    }
}

/// One forwarded TCP connection.
struct Connection {
    backend: Arc<dyn Backend>,
    sandbox: Arc<str>,
    writer: Writer,
    port: u16,
    data_stream: u32,
    upload: mpsc::Receiver<Bytes>,
    reset: CancellationToken,
}

impl Connection {
    async fn run(mut self, error_stream: u32) -> u32 {
        let relayed = self.relay().await;
        self.upload.close();
        if let Err(error) = relayed {
            let message = format!("error forwarding port {} to pod {}: {error:#}", self.port, self.sandbox);
            self.writer.write(error_stream, message.into()).await;
        }

        self.writer.send(Outgoing::Close(self.data_stream)).await;
        self.writer.send(Outgoing::Close(error_stream)).await;
        self.data_stream
    }

    async fn relay(&mut self) -> anyhow::Result<()> {
        let mut socket = self.backend.connect(&self.sandbox, self.port).await?;
        let (from_pod, to_pod) = socket.split();
        let uploaded = CancellationToken::new();
        let upload_until_reset = async {
            if let Err(error) = copy_to_pod(&mut self.upload, to_pod).await {
                // The pod may respond and close before it has read everything.
                tracing::debug!(%error, "failed to write to a forwarded port");
                self.upload.close();
            }
            uploaded.cancel();
            self.reset.cancelled().await;
        };

        tokio::select! {
            () = upload_until_reset => Ok(()),
            copied = copy_to_client(from_pod, &self.writer, self.data_stream, &uploaded) => {
                // kubectl would end the whole session at an error, which here concerns only this connection.
                if let Err(error) = copied {
                    tracing::debug!(%error, port = self.port, "failed to read from a forwarded port");
                }
                Ok(())
            }
        }
    }
}

async fn copy_to_pod(upload: &mut mpsc::Receiver<Bytes>, mut to_pod: WriteHalf<'_>) -> io::Result<()> {
    while let Some(bytes) = upload.recv().await {
        to_pod.write_all(&bytes).await?;
    }
    to_pod.shutdown().await
}

async fn copy_to_client(
    mut from_pod: ReadHalf<'_>,
    writer: &Writer,
    stream: u32,
    uploaded: &CancellationToken,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(CHUNK_BYTES);
        let abandoned = async {
            uploaded.cancelled().await;
            sleep(HALF_CLOSE_TIMEOUT).await;
        };
        let length = tokio::select! {
            length = from_pod.read_buf(&mut buffer) => length?,
            () = abandoned => 0,
        };

        if length == 0 {
            return Ok(());
        }
        writer.write(stream, buffer.split().freeze()).await;
    }
}
