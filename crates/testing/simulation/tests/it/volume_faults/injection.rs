//! One fault at one step: of the volume controller's writes, of its sessions, or of a node's changes of directories.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use apiserver::proxy::InProcessUpgrade;
use http::{Method, Request, Response};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// What every restore brings back.
pub const BACKUP: &str = "the backup\n";
const PREFACE_BYTES: usize = 24;
const BUFFER_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    ServerCrash,
    NodeCrash,
    LostReply,
    FullDisk,
}

#[derive(Clone, Copy, Debug)]
pub enum Point {
    BeforeWrite,
    AfterWrite,
    BeforeOrder,
    BeforeRename,
    AfterOrder,
}

impl Fault {
    fn can_strike(self, point: Point) -> bool {
        match self {
            // A crash after one step is one before the next.
            Fault::ServerCrash => !matches!(point, Point::BeforeWrite | Point::BeforeOrder),
            Fault::NodeCrash => matches!(point, Point::BeforeOrder | Point::BeforeRename),
            Fault::LostReply => matches!(point, Point::AfterWrite | Point::AfterOrder),
            Fault::FullDisk => matches!(point, Point::BeforeWrite | Point::BeforeRename),
        }
    }
}

#[derive(Default)]
pub struct Injector {
    /// The fault, and how many of its points it lets pass.
    armed: Mutex<Option<(Fault, usize)>>,
    /// Ends the controller.
    pub server: Mutex<CancellationToken>,
    /// Ends the sessions that are open.
    sessions: Mutex<CancellationToken>,
    tasks: TaskTracker,
}

impl Injector {
    pub fn arm(&self, fault: Fault, step: usize) {
        *self.armed.lock() = Some((fault, step));
    }

    /// Returns whether the fault had struck.
    pub fn disarm(&self) -> bool {
        self.armed.lock().take().is_none()
    }

    /// Fails if the fault strikes here.
    pub fn pass(&self, point: Point) -> io::Result<()> {
        let mut armed = self.armed.lock();
        let Some((fault, countdown)) = armed.as_mut().filter(|(fault, _)| fault.can_strike(point)) else {
            return Ok(());
        };
        if *countdown > 0 {
            *countdown -= 1;
            return Ok(());
        }

        let fault = *fault;
        *armed = None;
        println!("  {fault:?} at {point:?}");
        match fault {
            Fault::FullDisk => return Err(io::ErrorKind::StorageFull.into()),
            Fault::ServerCrash => self.server.lock().cancel(),
            Fault::NodeCrash => std::mem::take(&mut *self.sessions.lock()).cancel(),
            Fault::LostReply => {}
        }
        Err(io::ErrorKind::ConnectionReset.into())
    }
}

/// Serves a session on the node with this name, until the future is dropped. Also returns its storage directory.
pub type Connect =
    Arc<dyn Fn(&str, DuplexStream) -> (PathBuf, futures::future::BoxFuture<'static, ()>) + Send + Sync>;

/// The controller's client. It opens sessions itself, since a simulated kubelet has no port.
pub fn controller_client(
    inner: kube::Client,
    alive: CancellationToken,
    injector: Arc<Injector>,
    connect: Connect,
) -> kube::Client {
    let service = tower::service_fn(move |request: Request<Body>| {
        let (inner, alive, injector, connect) =
            (inner.clone(), alive.clone(), injector.clone(), connect.clone());
        async move {
            if alive.is_cancelled() {
                return Err(io::Error::from(io::ErrorKind::ConnectionRefused));
            }

            let path = request.uri().path().to_owned();
            if let Some(InProcessUpgrade(upgrade)) = request.extensions().get() {
                let node = path.split('/').nth(4).expect("/api/v1/nodes/NAME");
                let stream = open_session(node, injector, &connect);
                upgrade.try_send(Box::new(stream)).map_err(|_| io::Error::other("no receiver"))?;
                return Ok(Response::new(Body::empty()));
            }

            // Reports on the PVC and events change nothing.
            let is_step = request.method() != Method::GET
                && (path.contains("/persistentvolumes/") || path.contains("/pods/"));
            if is_step {
                injector.pass(Point::BeforeWrite)?;
            }
            let response = inner.send(request).await.map_err(io::Error::other)?;
            if is_step {
                injector.pass(Point::AfterWrite)?;
            }
            Ok(response)
        }
    });
    kube::Client::new(service, "default")
}

fn open_session(node: &str, injector: Arc<Injector>, connect: &Connect) -> DuplexStream {
    let (controller_end, near) = tokio::io::duplex(BUFFER_BYTES);
    let (node_end, far) = tokio::io::duplex(BUFFER_BYTES);
    let (storage, serving) = connect(node, node_end);

    let ended = injector.sessions.lock().clone();
    let tasks = injector.tasks.clone();
    tasks.spawn(ended.run_until_cancelled_owned(async move {
        let (from_controller, to_controller) = tokio::io::split(near);
        let (from_node, to_node) = tokio::io::split(far);
        let on_order = |order: &mut Value| {
            injector.pass(Point::BeforeOrder)?;
            restore_without_restic(order, &storage)
        };
        let on_reply = |_: &mut Value| injector.pass(Point::AfterOrder);
        tokio::select! {
            () = serving => {}
            _ = relay(from_controller, to_node, 0, "step", on_order) => {}
            _ = relay(from_node, to_controller, PREFACE_BYTES, "has_kept", on_reply) => {}
        }
    }));
    controller_end
}

/// No program runs on virtual time. So this fills the directory, and leaves the node an order that does no harm twice.
fn restore_without_restic(order: &mut Value, storage: &std::path::Path) -> io::Result<()> {
    if order["step"]["Restore"].is_null() {
        return Ok(());
    }
    order["step"] = json!({"Prepare": {"bytes": 0}});

    let [volume, operation] = ["volume", "operation"].map(|field| order[field].as_str().expect("text"));
    std::fs::write(storage.join(format!("{volume}_incoming-{operation}/log")), BACKUP)
}

/// Copies frames of HTTP/2. Those with a JSON object that has the field `marker` go through `inspect`, which may shorten them.
async fn relay(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    preface_bytes: usize,
    marker: &str,
    inspect: impl Fn(&mut Value) -> io::Result<()>,
) -> io::Result<()> {
    let mut preface = vec![0; preface_bytes];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;

    loop {
        let mut header = [0; 9];
        from.read_exact(&mut header).await?;
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;

        if let Ok(mut message) = serde_json::from_slice::<Value>(&payload)
            && message.get(marker).is_some()
        {
            inspect(&mut message)?;
            payload = format!("{:length$}", message.to_string()).into_bytes();
        }
        to.write_all(&[&header[..], &payload].concat()).await?;
    }
}
