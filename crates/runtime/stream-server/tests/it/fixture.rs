//! A backend with a few commands, behind as much of an API server as kubectl needs to find a pod.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use api_machinery::entropy::Entropy;
use async_trait::async_trait;
use cri::messages::{AttachRequest, ExecRequest, PortForwardRequest};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use stream_server::{Backend, Input, Output, Server, Session, Streams};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

#[derive(Default)]
struct Commands {
    /// Held while a command runs, so the next one proves that it has ended.
    running: Mutex<()>,
    /// What `cat` has read, or `yes` has written.
    bytes: AtomicUsize,
}

impl Commands {
    /// Copies stdin to stdout until it ends, or until a terminal size arrives.
    async fn cat(&self, mut streams: Streams) -> anyhow::Result<()> {
        loop {
            match streams.input.recv().await.unwrap() {
                Input::Stdin(bytes) => {
                    self.bytes.fetch_add(bytes.len(), Ordering::Relaxed);
                    streams.output.send(Output::Stdout(bytes)).await?;
                }
                Input::CloseStdin => return Ok(streams.output.send(Output::Stderr("end\n".into())).await?),
                Input::Resize { width, height } => {
                    return Ok(streams
                        .output
                        .send(Output::Stdout(format!("{width}x{height}").into()))
                        .await?);
                }
            }
        }
    }
}

#[async_trait]
impl Backend for Commands {
    async fn exec(&self, request: ExecRequest, streams: Streams) -> anyhow::Result<i32> {
        let _running = self.running.lock().await;
        let previous_bytes = self.bytes.swap(0, Ordering::Relaxed);
        match request.cmd[0].as_str() {
            "cat" => self.cat(streams).await.map(|()| 3),
            "count" => {
                streams.output.send(Output::Stdout(previous_bytes.to_string().into())).await?;
                Ok(0)
            }
            "yes" => loop {
                streams.output.send(Output::Stdout(vec![b'y'; 1 << 20].into())).await?;
                self.bytes.fetch_add(1 << 20, Ordering::Relaxed);
            },
            other => anyhow::bail!("{other} is not installed"),
        }
    }

    async fn attach(&self, _: AttachRequest, streams: Streams) -> anyhow::Result<()> {
        self.cat(streams).await
    }

    async fn connect(&self, _: &str, port: u16) -> anyhow::Result<TcpStream> {
        Ok(TcpStream::connect(("127.0.0.1", port)).await?)
    }
}

pub async fn serve(listener: TcpListener) {
    let server = Server::bind(Entropy::from_os()).await.unwrap();
    let front = async {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => connections.push(relay(accepted.unwrap().0, &server)),
                Some(outcome) = connections.next() => println!("a connection ended: {outcome:?}"),
            }
        }
    };
    tokio::join!(server.serve(Arc::new(Commands::default())), front);
}

async fn relay(client: TcpStream, server: &Server) -> anyhow::Result<()> {
    let mut client = BufReader::new(client);
    let mut head = String::new();
    while client.read_line(&mut head).await? > 2 {}
    let target = head.split(' ').nth(1).unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let Some(session) = parse_session(path, query) else {
        let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close";
        return Ok(client.write_all(format!("{head}\r\n\r\n{}", api_object(path)).as_bytes()).await?);
    };
    // kubectl silently falls back to SPDY, so each pod is named for what it expects.
    assert_eq!(head.contains("Upgrade: websocket"), path.contains("websocket"), "{head}");
    let url: http::Uri = server.register(session)?.parse()?;
    let mut runtime = TcpStream::connect(url.authority().unwrap().as_str()).await?;
    runtime.write_all(head.replacen(target, url.path(), 1).as_bytes()).await?;
    tokio::io::copy_bidirectional(&mut client, &mut runtime).await?;
    Ok(())
}

fn parse_session(path: &str, query: &str) -> Option<Session> {
    let values = |prefix: &'static str| query.split('&').filter_map(move |pair| pair.strip_prefix(prefix));
    let [stdin, stdout, stderr, tty] = ["stdin", "stdout", "stderr", "tty"].map(|name| query.contains(name));
    let container_id = "container".to_owned();
    let cmd = values("command=").map(str::to_owned).collect();
    let port = values("ports=").map(|port| port.parse().unwrap()).collect();
    match path.rsplit('/').next()? {
        "exec" => Some(Session::Exec(ExecRequest { container_id, cmd, tty, stdin, stdout, stderr })),
        "attach" => Some(Session::Attach(AttachRequest { container_id, tty, stdin, stdout, stderr })),
        "portforward" => {
            Some(Session::PortForward(PortForwardRequest { pod_sandbox_id: "pod".into(), port }))
        }
        _ => None,
    }
}

fn api_object(path: &str) -> Value {
    match path {
        "/api" => json!({"versions": ["v1"]}),
        "/apis" => json!({"groups": []}),
        "/api/v1" => {
            json!({"groupVersion": "v1", "resources": [{"name": "pods", "kind": "Pod", "namespaced": true}]})
        }
        _ => json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": path.rsplit('/').next(), "namespace": "default"},
            "spec": {"containers": [{"name": "main", "stdin": true}]},
            "status": {"phase": "Running"},
        }),
    }
}
