//! `portforward`: tunnels the SPDY connection between client and runtime through WebSocket messages. Message boundaries
//! have no meaning.

use std::io;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use transport::stream::Stream;

use crate::error::FrameError;
use crate::websocket;

/// The prefix of the WebSocket subprotocol, followed by the name of the tunneled protocol.
pub const PREFIX: &str = "SPDY/3.1+";
const CHUNK_BYTES: usize = 32 << 10;

/// Relays bytes until one side closes.
pub async fn relay(client: Stream, backend: Stream) {
    let (mut from_client, mut to_client) = websocket::split(client);
    let (from_backend, to_backend) = tokio::io::split(backend);
    let ended = tokio::select! {
        ended = relay_to_backend(&mut from_client, to_backend) => ended,
        ended = relay_to_client(from_backend, &mut to_client) => ended.map_err(FrameError::Io),
    };
    websocket::close(from_client, to_client, ended).await;
}

async fn relay_to_backend(
    from: &mut websocket::Receiver,
    mut to: WriteHalf<Stream>,
) -> Result<(), FrameError> {
    while let Some((_, mut bytes)) = from.next().await? {
        let sent = async {
            to.write_all_buf(&mut bytes).await?;
            to.flush().await
        };
        if let Err(error) = sent.await {
            tracing::debug!(%error, "failed to write to the port-forward backend");
            // Its remaining output and its close are still to be relayed.
            return std::future::pending().await;
        }
    }
    Ok(())
}

async fn relay_to_client(mut from: ReadHalf<Stream>, to: &mut websocket::Sender) -> io::Result<()> {
    let mut piece = BytesMut::with_capacity(CHUNK_BYTES);
    loop {
        tokio::select! {
            read = from.read_buf(&mut piece) => {
                if read? == 0 {
                    return Ok(());
                }
                to.send(&[&piece]).await?;
                piece.clear();
            }
            ping = to.next_ping() => to.pong(&ping).await?,
        }
    }
}
