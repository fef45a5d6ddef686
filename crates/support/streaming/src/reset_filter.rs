//! Keeps a runtime from reporting that a pod has reset a forwarded connection.
//!
//! kubectl ends the whole session at any message on a connection's error stream, and some servers reset their connections as a
//! matter of course. Without the message, the runtime only closes that connection's streams.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;

use crate::spdy::{HEAD, Head};

/// A longer frame is no such message, and is passed on as it arrives.
const MAX_MESSAGE_BYTES: usize = 1024;
const BUFFER_BYTES: usize = 64 << 10;
/// The protocol carries only the text of Go's errors.
const RESETS: [&str; 2] = ["connection reset by peer", "broken pipe"];

/// A runtime's SPDY connection for the ports of this sandbox, without its reports of resets.
pub fn hide_resets<T: AsyncRead + AsyncWrite>(
    runtime: T,
    sandbox: &str,
) -> impl AsyncRead + AsyncWrite + use<T> {
    let (from_runtime, to_runtime) = tokio::io::split(runtime);
    let filter = ResetFilter { subject: format!(" to pod {sandbox}"), rest_of_frame: 0 };
    tokio::io::join(
        StreamReader::new(FramedRead::with_capacity(from_runtime, filter, BUFFER_BYTES)),
        to_runtime,
    )
}

struct ResetFilter {
    /// The ID is random, so it tells the runtime's message from a pod's data.
    subject: String,
    rest_of_frame: usize,
}

impl ResetFilter {
    fn is_report_of_reset(&self, payload: &[u8]) -> bool {
        let Ok(text) = str::from_utf8(payload) else { return false };
        text.starts_with("error forwarding port ")
            && text.contains(&self.subject)
            && RESETS.iter().any(|reset| text.trim_end().ends_with(reset))
    }
}

impl Decoder for ResetFilter {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, source: &mut BytesMut) -> io::Result<Option<Bytes>> {
        while self.rest_of_frame == 0 {
            let Some(head) = Head::peek(source) else { return Ok(None) };
            let size = HEAD + head.length;
            if head.is_data() && !head.is_last() && head.length <= MAX_MESSAGE_BYTES {
                let Some(payload) = source.get(HEAD..size) else { return Ok(None) };
                if self.is_report_of_reset(payload) {
                    drop(source.split_to(size));
                    continue;
                }
            }
            self.rest_of_frame = size;
        }

        let available = source.split_to(self.rest_of_frame.min(source.len()));
        self.rest_of_frame -= available.len();
        Ok((!available.is_empty()).then(|| available.freeze()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::spdy::{put_data, put_ping};

    #[tokio::test]
    async fn only_reports_of_resets_are_left_out_however_the_bytes_arrive() {
        let report = |sandbox: &str, cause: &str| {
            format!("error forwarding port 5432 to pod {sandbox}, uid : read tcp4 127.0.0.1:5432: {cause}")
        };
        let messages = [
            (report("0a1b", "read: connection reset by peer"), false),
            ("x".repeat(70_000), true),
            (report("0a1b", "write: broken pipe"), false),
            (report("0a1b", "connect: connection refused"), true),
            (report("ffff", "read: connection reset by peer"), true),
        ];
        let (mut sent, mut expected) = (BytesMut::new(), BytesMut::new());
        for (message, is_kept) in messages {
            put_data(1, message.as_bytes(), false, &mut sent);
            if is_kept {
                put_data(1, message.as_bytes(), false, &mut expected);
            }
            put_ping(2, &mut sent);
            put_ping(2, &mut expected);
        }

        for capacity in [3, 1 << 20] {
            let (mut runtime, near) = tokio::io::duplex(capacity);
            let mut filtered = hide_resets(near, "0a1b");
            let mut received = Vec::new();
            let sending = async {
                runtime.write_all(&sent).await?;
                runtime.shutdown().await
            };
            tokio::try_join!(sending, filtered.read_to_end(&mut received)).expect("relayed");
            assert!(received == expected, "in pieces of {capacity} bytes");
        }
    }
}
