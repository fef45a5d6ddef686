//! A private dbus-daemon and a fake systemd-logind, for tests.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use tokio::sync::mpsc;

use super::*;

pub(crate) struct Daemon {
    process: Child,
    pub socket: PathBuf,
}

impl Daemon {
    #[expect(clippy::disallowed_methods, reason = "the test owns what it starts and waits for its end")]
    pub fn start(directory: &Path) -> Self {
        let socket = directory.join("bus");
        let config = format!(
            "<busconfig><type>session</type><listen>unix:path={}</listen><auth>EXTERNAL</auth>\
             <policy context='default'><allow send_destination='*'/><allow eavesdrop='true'/><allow own='*'/></policy></busconfig>",
            socket.display()
        );
        let file = directory.join("bus.conf");
        std::fs::write(&file, config).expect("written");

        let mut process = std::process::Command::new("dbus-daemon")
            .args(["--nofork", "--nopidfile", "--print-address", "--config-file"])
            .arg(file)
            .stdout(Stdio::piped())
            .spawn()
            .expect("scripts/setup installs dbus-daemon");

        let mut address = String::new();
        let output = process.stdout.take().expect("a pipe");
        BufReader::new(output).read_line(&mut address).expect("it says when it listens");
        assert!(address.starts_with("unix:path="), "{address}");
        Self { process, socket }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).expect("it ends");
    }
}

pub(crate) struct FakeLogind {
    /// Announces or cancels a shutdown.
    pub shutdown: mpsc::UnboundedSender<bool>,
    /// The peer ends of granted locks. Each reaches EOF when its lock is released.
    pub locks: mpsc::UnboundedReceiver<File>,
}

impl FakeLogind {
    /// On reload it reads its maximum delay from `config`.
    #[expect(clippy::disallowed_methods, reason = "it ends with the test's runtime")]
    pub async fn start(socket: &Path, config: PathBuf) -> Self {
        let mut bus = Bus::connect(socket).await.expect("a bus");
        for name in ["org.freedesktop.login1", "org.freedesktop.systemd1"] {
            let owned = bus.call(BUS, "RequestName", vec![Value::Text(name.to_owned()), Value::U32(0)]).await;
            assert_eq!(owned.expect("answered").values, [Value::U32(1)]);
        }

        let (shutdown, mut signals) = mpsc::unbounded_channel();
        let (give, locks) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut delay = 5_000_000;
            loop {
                tokio::select! {
                    Some(begins) = signals.recv() => bus.emit(begins).await,
                    call = bus.receive() => {
                        let Ok(call) = call else { return };
                        bus.reply(&call, &config, &mut delay, &give).await;
                    }
                }
            }
        });
        Self { shutdown, locks }
    }
}

impl Bus {
    async fn emit(&mut self, begins: bool) {
        let text = |text: &str| Value::Text(text.to_owned());
        let fields = [
            (PATH, Value::Path("/org/freedesktop/login1".to_owned())),
            (INTERFACE, text("org.freedesktop.login1.Manager")),
            (MEMBER, text("PrepareForShutdown")),
        ];
        let body = vec![Value::Bool(begins)];
        let signal =
            Message { kind: Kind::Signal, serial: 99, fields: fields.into(), body, descriptors: Vec::new() };
        self.send(&signal).await.expect("sent");
    }

    async fn reply(
        &mut self,
        call: &Message,
        config: &Path,
        delay: &mut u64,
        give: &mpsc::UnboundedSender<File>,
    ) {
        if call.kind != Kind::Call {
            return;
        }

        let mut descriptors = Vec::new();
        let body = match call.text(MEMBER) {
            "Get" => vec![Value::Variant(Box::new(Value::U64(*delay)))],
            "KillUnit" => {
                assert_eq!(call.body[2], Value::I32(1));
                let text = std::fs::read_to_string(config).expect("its configuration");
                let (_, seconds) =
                    text.trim_end().rsplit_once("\n[Login]\nInhibitDelayMaxSec=").expect("a delay");
                *delay = seconds.parse::<u64>().expect("whole seconds") * 1_000_000;
                Vec::new()
            }
            "Inhibit" => {
                let (theirs, ours) = std::os::unix::net::UnixStream::pair().expect("a pair");
                descriptors.push(theirs.into());
                give.send(File::from(OwnedFd::from(ours))).expect("the test waits");
                vec![Value::Descriptor(0)]
            }
            other => panic!("unexpected logind call {other}"),
        };

        let sender = call.fields[&7].clone();
        let fields = [(REPLY, Value::U32(call.serial)), (DESTINATION, sender)];
        let response = Message { kind: Kind::Return, serial: 98, fields: fields.into(), body, descriptors };
        self.send(&response).await.expect("sent");
    }
}

/// Waits until a lock is released.
pub(crate) async fn released(mut lock: File) {
    let read = move || lock.read(&mut [0]).expect("readable");
    assert_eq!(tokio::task::spawn_blocking(read).await.expect("no panic"), 0);
}
