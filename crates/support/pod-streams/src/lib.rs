//! The client's end of `exec` and `portforward`: numbered streams on one upgraded SPDY connection.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::BytesMut;
use futures::StreamExt;
use http::header::{CONNECTION, UPGRADE};
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kube::Client;
use kube::client::Body;
use serde_json::Value;
use streaming::spdy::{self, Frame, Frames};
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::timeout;
use tokio_util::codec::FramedRead;

/// The stream on which the runtime reports a failure or an exit status. It must be among those that are opened.
pub const ERROR_STREAM: u32 = 1;
/// Load balancers close a connection that is silent for about a minute.
pub const PING_INTERVAL: Duration = Duration::from_secs(20);
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REPORT_BYTES: usize = 16 << 10;
const MAX_EARLY_FRAMES: usize = 256;

/// Upgrades a request, and returns once the runtime has accepted all streams. Each has its ID and its headers.
pub async fn open<const WORDS: usize>(
    client: &Client,
    path: &str,
    protocol: &str,
    streams: &[(u32, [&str; WORDS])],
) -> Result<(Receiver, Sender)> {
    let mut greeting = BytesMut::new();
    spdy::put_streams(streams.iter().copied(), &mut greeting);

    let opening = async {
        let (reader, mut writer) = tokio::io::split(TokioIo::new(upgrade(client, path, protocol).await?));
        writer.write_all(&greeting).await?;
        writer.flush().await?;

        let frames = FramedRead::new(reader, Frames::default());
        let mut receiver =
            Receiver { frames, early: VecDeque::new(), report: Vec::new(), is_report_complete: false };
        receiver.wait_for_replies(streams.len()).await?;
        Ok((receiver, Sender(writer)))
    };
    timeout(OPEN_TIMEOUT, opening).await.context("the node did not respond")?
}

/// What a command prints, if it succeeds. `path` is that of a pod's `exec`, with the container and the command.
pub async fn output(client: &Client, path: &str, max_bytes: usize) -> Result<Vec<u8>> {
    const STDOUT: u32 = 3;
    let streams = [(ERROR_STREAM, ["streamtype", "error"]), (STDOUT, ["streamtype", "stdout"])];
    let (mut receiver, _sender) =
        open(client, &format!("{path}&stdout=true"), "v4.channel.k8s.io", &streams).await?;

    let mut output = Vec::new();
    while let Some(bytes) = receiver.read(STDOUT).await? {
        output.extend_from_slice(&bytes);
        ensure!(output.len() <= max_bytes, "it has more than {max_bytes} bytes");
    }

    let status: Value =
        serde_json::from_str(&receiver.read_report().await?).context("the connection was closed")?;
    ensure!(
        status["status"] == "Success",
        "{}",
        status["message"].as_str().unwrap_or("the command has failed")
    );
    Ok(output)
}

async fn upgrade(client: &Client, path: &str, protocol: &str) -> Result<Upgraded> {
    let request = Request::post(path)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, streaming::SPDY)
        .header(streaming::SPDY_PROTOCOL, protocol)
        .body(Body::empty())?;
    let response = Box::pin(client.send(request)).await.context("cannot reach the API server")?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_REPORT_BYTES).collect().await;
        let details: Option<Value> = body.ok().and_then(|body| serde_json::from_slice(&body.to_bytes()).ok());
        bail!("{}", details.unwrap_or_default()["message"].as_str().unwrap_or(&status.to_string()));
    }
    Ok(hyper::upgrade::on(response).await?)
}

/// The incoming half of a connection.
pub struct Receiver {
    frames: FramedRead<ReadHalf<TokioIo<Upgraded>>, Frames>,
    /// Frames that have been read, but not handled.
    early: VecDeque<Frame>,
    report: Vec<u8>,
    is_report_complete: bool,
}

impl Receiver {
    async fn wait_for_replies(&mut self, mut missing: usize) -> Result<()> {
        while missing > 0 {
            match self.frames.next().await.transpose()? {
                Some(Frame::Reply(_)) => missing -= 1,
                Some(Frame::Reset(_)) | None => bail!("the node refused the stream"),
                Some(frame) => self.early.push_back(frame),
            }
            ensure!(self.early.len() <= MAX_EARLY_FRAMES, "the node did not accept the stream");
        }
        Ok(())
    }

    /// The next frame, after recording what it adds to the report.
    async fn next_frame(&mut self) -> Result<Option<Frame>> {
        let frame = match self.early.pop_front() {
            Some(frame) => Some(frame),
            None => self.frames.next().await.transpose()?,
        };

        match &frame {
            Some(Frame::Data { stream: ERROR_STREAM, bytes, last }) => {
                self.report.extend_from_slice(bytes);
                self.report.truncate(MAX_REPORT_BYTES);
                self.is_report_complete = *last;
            }
            Some(Frame::Reset(ERROR_STREAM)) | None => self.is_report_complete = true,
            _ => {}
        }
        Ok(frame)
    }

    /// The next bytes of the one stream that carries output; `None` at its end.
    pub async fn read(&mut self, output: u32) -> Result<Option<BytesMut>> {
        while let Some(frame) = self.next_frame().await? {
            match frame {
                Frame::Data { stream, bytes, last } if stream == output => {
                    if last {
                        self.early.push_front(Frame::Reset(output));
                    }
                    return Ok(Some(bytes));
                }
                Frame::Reset(stream) if stream == output => break,
                _ => {}
            }
        }
        Ok(None)
    }

    /// Waits for the whole text of the error stream.
    pub async fn read_report(mut self) -> Result<String> {
        while !self.is_report_complete {
            match self.next_frame().await {
                Ok(_) => {}
                // A runtime may hang up as soon as it has reported.
                Err(_) if !self.report.is_empty() => break,
                Err(error) => return Err(error),
            }
        }
        Ok(String::from_utf8_lossy(&self.report).into_owned())
    }
}

/// The outgoing half.
pub struct Sender(WriteHalf<TokioIo<Upgraded>>);

impl Sender {
    /// Sends bytes, or closes the stream if there are none.
    pub async fn send(&mut self, stream: u32, bytes: &[u8]) -> Result<()> {
        let mut frame = BytesMut::new();
        spdy::put_data(stream, bytes, bytes.is_empty(), &mut frame);
        self.write(&frame).await
    }

    /// Keeps the connection from looking idle.
    pub async fn ping(&mut self) -> Result<()> {
        let mut frame = BytesMut::new();
        spdy::put_ping(1, &mut frame);
        self.write(&frame).await
    }

    async fn write(&mut self, frame: &[u8]) -> Result<()> {
        self.0.write_all(frame).await?;
        Ok(self.0.flush().await?)
    }
}
