//! Real etcd members on loopback with mutual TLS, in a temporary directory. The API server's tests use it too.

#![expect(
    clippy::disallowed_methods,
    reason = "the processes under test are etcd's; the host crate is not for tests"
)]

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use store::{EtcdOptions, EtcdTls};
use tokio::time::Instant;

/// How long a cluster may take to have a leader.
const TIMEOUT: Duration = Duration::from_secs(30);

/// One member's ports and process.
struct Member {
    client: u16,
    peer: u16,
    metrics: u16,
    process: Option<Child>,
}

/// An etcd cluster that is killed on drop.
pub struct Etcd {
    directory: tempfile::TempDir,
    members: Vec<Member>,
    ca: String,
    client: (String, String),
    /// Further flags of the members that start from now on.
    pub flags: Vec<String>,
}

impl Etcd {
    /// Starts so many members and waits until they have a leader.
    pub async fn start(members: usize) -> Etcd {
        Etcd::start_with(members, &[]).await
    }

    /// Like [`Etcd::start`], with further flags.
    pub async fn start_with(members: usize, flags: &[&str]) -> Etcd {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
        let (ca, client) = certificates(directory.path());
        let ports = free_ports(members * 3);
        let members = ports.chunks(3).map(|ports| Member {
            client: ports[0],
            peer: ports[1],
            metrics: ports[2],
            process: None,
        });
        let mut etcd = Etcd { members: members.collect(), directory, ca, client, flags };
        (0..etcd.members.len()).for_each(|number| etcd.run(number));
        etcd.leader().await;
        etcd
    }

    /// The options of a store with this cluster identity.
    pub fn options(&self, identity: &str) -> EtcdOptions {
        let endpoints = self.members.iter().map(|member| format!("https://127.0.0.1:{}", member.client));
        let (certificate, key) = &self.client;
        let own = Some((certificate.as_bytes(), key.as_bytes()));
        let tls = EtcdTls::from_pem(self.ca.as_bytes(), own).expect("certificates");
        EtcdOptions { tls: Some(tls), ..EtcdOptions::new(endpoints.collect(), identity) }
    }

    /// Runs etcdctl against the first member, and returns its output.
    #[allow(dead_code, reason = "not all who include this file run it")]
    pub fn etcdctl(&self, line: &str) -> String {
        let mut command = Command::new("etcdctl");
        command
            .current_dir(self.directory.path())
            .arg(format!("--endpoints=https://127.0.0.1:{}", self.members[0].client));
        command.args(["--cacert=ca.crt", "--cert=server.crt", "--key=server.key", "--dial-timeout=30s"]);
        let output = command.args(line.split(' ')).output().expect("etcdctl (Debian's etcd-client)");
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// A member's data directory.
    pub fn data(&self, number: usize) -> PathBuf {
        self.directory.path().join(format!("m{number}"))
    }

    /// Starts a member that does not run.
    pub fn run(&mut self, number: usize) {
        let url = |scheme: &str, port: u16| format!("{scheme}://127.0.0.1:{port}");
        let peers: Vec<String> =
            self.members.iter().enumerate().map(|(n, m)| format!("m{n}={}", url("https", m.peer))).collect();
        let member = &self.members[number];
        let at = |name: &str| self.directory.path().join(name);
        let log = std::fs::File::options().create(true).append(true).open(at(&format!("m{number}.log")));
        // It must not outlive the test, however that ends.
        let mut command = Command::new("setpriv");
        command.args([
            "--pdeathsig",
            "KILL",
            "etcd",
            "--logger=zap",
            "--log-outputs=stderr",
            "--snapshot-count=2000",
            // A split vote needs a second round, and two rounds at etcd's default timeouts would exceed the promised
            // failover time.
            "--heartbeat-interval=100",
            "--election-timeout=500",
        ]);
        command.args(["--name", &format!("m{number}"), "--initial-cluster", &peers.join(",")]);
        command.arg("--data-dir").arg(self.data(number));
        command.args(["--listen-client-urls", &url("https", member.client)]);
        command.args(["--advertise-client-urls", &url("https", member.client)]);
        command.args(["--listen-peer-urls", &url("https", member.peer)]);
        command.args(["--initial-advertise-peer-urls", &url("https", member.peer)]);
        command.args(["--listen-metrics-urls", &url("http", member.metrics)]);
        command.arg("--client-cert-auth").arg("--peer-client-cert-auth");
        for prefix in ["", "peer-"] {
            command.arg(format!("--{prefix}cert-file")).arg(at("server.crt"));
            command.arg(format!("--{prefix}key-file")).arg(at("server.key"));
            command.arg(format!("--{prefix}trusted-ca-file")).arg(at("ca.crt"));
        }
        command.args(&self.flags).stdout(Stdio::null()).stderr(log.expect("a log"));
        let process = command.spawn().expect("etcd (Debian's etcd-server, see scripts/setup) and setpriv");
        self.members[number].process = Some(process);
    }

    /// Kills a member without warning.
    pub fn kill(&mut self, number: usize) {
        if let Some(mut process) = self.members[number].process.take() {
            process.kill().expect("killed");
            process.wait().expect("gone");
        }
    }

    /// Freezes a member, leaving its connections open, or thaws it.
    #[allow(dead_code, reason = "not all who include this file freeze members")]
    pub fn freeze(&self, number: usize, frozen: bool) {
        let process = self.members[number].process.as_ref().expect("it runs");
        let signal = if frozen { "-STOP" } else { "-CONT" };
        let done = Command::new("kill").args([signal, &process.id().to_string()]).status();
        assert!(done.expect("kill").success());
    }

    /// The number of the member that leads, once there is one.
    pub async fn leader(&self) -> usize {
        self.leader_without(None).await
    }

    /// Like [`Etcd::leader`], but skips one member: a frozen one would still claim to lead.
    pub async fn leader_without(&self, except: Option<usize>) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leads = |number: &usize| {
                let member = &self.members[*number];
                Some(*number) != except && member.process.is_some() && leads(member.metrics)
            };
            if let Some(leader) = (0..self.members.len()).find(leads) {
                return leader;
            }
            assert!(Instant::now() < deadline, "etcd has no leader; see {}", self.directory.path().display());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        (0..self.members.len()).for_each(|number| self.kill(number));
    }
}

/// Reads the member's metrics. One that does not respond is not the leader.
fn leads(port: u16) -> bool {
    let send_request = || -> std::io::Result<String> {
        let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        let mut text = String::new();
        socket.read_to_string(&mut text)?;
        Ok(text)
    };
    send_request().is_ok_and(|text| text.contains("\netcd_server_is_leader 1\n"))
}

/// Unused ports.
fn free_ports(count: usize) -> Vec<u16> {
    let sockets: Vec<TcpListener> = (0..count)
        .map(|_| test_support::bind_tcp_blocking((Ipv4Addr::LOCALHOST, 0)).expect("a port"))
        .collect();
    sockets.iter().map(|socket| socket.local_addr().expect("bound").port()).collect()
}

/// Writes what members need, and returns the CA and a client's certificate and key.
fn certificates(directory: &Path) -> (String, (String, String)) {
    let write = |name: &str, text: &str| std::fs::write(directory.join(name), text).expect("written");
    let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(rcgen::DnType::CommonName, "etcd-ca");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key).expect("signed").pem();
    let issuer = Issuer::new(ca, ca_key);
    let issue = |names: Vec<String>, usages: Vec<ExtendedKeyUsagePurpose>| {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut params = CertificateParams::new(names).expect("names");
        params.extended_key_usages = usages;
        (params.signed_by(&key, &issuer).expect("signed").pem(), key.serialize_pem())
    };
    // A member is a client of its peers, too.
    let (server, key) = issue(
        vec!["127.0.0.1".to_owned()],
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
    );
    write("ca.crt", &ca_pem);
    write("server.crt", &server);
    write("server.key", &key);
    (ca_pem, issue(vec!["client".to_owned()], vec![ExtendedKeyUsagePurpose::ClientAuth]))
}
