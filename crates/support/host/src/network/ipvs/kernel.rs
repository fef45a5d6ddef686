//! The host's IPVS. The kernel executes requests while they are sent, so they run on a blocking thread.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use async_trait::async_trait;
use ipnet::IpNet;
use offload::Mutex;
use rustix::net::{RecvFlags, SocketFlags, netlink::GENERIC};
use small_code::{CollectBTree, SpawnBoxed};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use super::{
    Addresses, Change, Destination, Ipvs, IpvsError, LINK, Load, ServiceState, Services, VirtualService, wire,
};
use crate::network::links::{self, RouteSocket};
use crate::network::netlink::{self, Socket, messages};
use crate::network::{DNS_LINK, SERVICE_LINK};
use crate::process;
use crate::system::tunables::replace_sysctl;

/// Required sysctls: conntrack, for masquerading; expiry of connections whose destination was deleted; expiry of
/// session affinity to a destination of weight zero.
const SYSCTLS: [(&str, i64); 3] = [
    ("net/ipv4/vs/conntrack", 1),
    ("net/ipv4/vs/expire_nodest_conn", 1),
    ("net/ipv4/vs/expire_quiescent_template", 1),
];
/// Before Linux 5.9, reusing a client port delays the new connection by a second unless this is off.
const CONN_REUSE_MODE: (&str, i64) = ("net/ipv4/vs/conn_reuse_mode", 0);
const STRICT_ARP: [(&str, i64); 2] =
    [("net/ipv4/conf/all/arp_ignore", 1), ("net/ipv4/conf/all/arp_announce", 2)];
const MAX_BATCH: usize = 256;
/// `RTMGRP_IPV4_IFADDR`.
const ADDRESS_CHANGES: u32 = 1 << 4;

/// The sysctls that [`Ipvs::prepare`] sets.
pub fn required_sysctls(strict_arp: bool) -> Vec<(&'static str, i64)> {
    let mut sysctls = SYSCTLS.to_vec();
    if before_5_9(&kernel_release()) {
        sysctls.push(CONN_REUSE_MODE);
    }
    if strict_arp {
        sysctls.extend(STRICT_ARP);
    }
    sysctls
}

/// The host's IPVS, in the network namespace of the thread that first uses this value.
pub struct Kernel {
    tasks: TaskTracker,
    virtual_server: Mutex<Option<Arc<Mutex<IpvsSocket>>>>,
    routes: Mutex<Option<Arc<Mutex<RouteSocket>>>>,
}

/// A generic netlink socket and the ID of the IPVS family.
struct IpvsSocket {
    socket: Socket,
    family: u16,
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, IpvsError> + Send + 'static,
) -> Result<T, IpvsError> {
    small_code::spawn_blocking(work).await.map_err(|error| IpvsError::Connection(error.into()))?
}

impl IpvsSocket {
    /// `None` if the kernel has no IPVS.
    fn open() -> io::Result<Option<Self>> {
        let socket = Socket::open(Some(GENERIC))?;
        Ok(socket.generic_family(wire::NAME)?.map(|family| Self { socket, family }))
    }

    fn destinations(&self, service: VirtualService) -> io::Result<BTreeMap<Destination, Load>> {
        let request = wire::destinations_request(self.family, service);
        let destinations = self.socket.dump(&request, |message| wire::decode_destination(message.body))?;
        Ok(destinations.into_iter().collect_btree())
    }

    fn services(&self) -> io::Result<Services> {
        let request = wire::services_request(self.family);
        let found = stable_dump(|| self.socket.dump(&request, |message| wire::decode_service(message.body)))?;

        let mut services = Services::new();
        for (service, scheduling) in found {
            let destinations = self.destinations(service)?;
            services.insert(service, ServiceState { scheduling, destinations });
        }
        Ok(services)
    }

    fn change(&self, changes: &[Change]) -> Result<(), IpvsError> {
        for batch in changes.chunks(MAX_BATCH) {
            let mut bytes = Vec::new();
            let mut last = 0;
            for (sequence, change) in (0..).zip(batch) {
                wire::put_change(&mut bytes, self.family, sequence, change);
                last = sequence;
            }

            self.socket.send(&bytes).map_err(IpvsError::Connection)?;
            self.socket.read_acknowledgements(last).map_err(|refused| explain_refusal(refused, batch))?;
        }
        Ok(())
    }
}

/// A request's sequence number is its index in `batch`.
fn explain_refusal(refused: netlink::Refused, batch: &[Change]) -> IpvsError {
    let netlink::Refused { sequence, source: error } = refused;
    match batch.get(sequence as usize) {
        Some(Change::AddService(_, scheduling) | Change::SetService(_, scheduling))
            if error.kind() == io::ErrorKind::NotFound =>
        {
            IpvsError::Scheduler { scheduler: scheduling.scheduler.clone() }
        }
        Some(change) => IpvsError::Refused { change: change.to_string(), error },
        None => IpvsError::Refused { change: "a request".to_owned(), error },
    }
}

/// Repeats a dump of services until two in a row agree.
///
/// The kernel keeps the services of all network namespaces in one table and resumes a multi-part dump at a position that
/// counts them all. A change in another namespace therefore skips or repeats entries, without `NLM_F_DUMP_INTR`.
fn stable_dump<K: Ord, V: PartialEq>(
    mut dump: impl FnMut() -> io::Result<Vec<(K, V)>>,
) -> io::Result<BTreeMap<K, V>> {
    let mut previous = None;
    for _ in 0..netlink::MAX_DUMP_ATTEMPTS {
        let current: BTreeMap<K, V> = dump()?.into_iter().collect_btree();
        if previous.as_ref() == Some(&current) {
            return Ok(current);
        }
        previous = Some(current);
    }
    Err(netlink::inconsistent_dump())
}

fn list_addresses(routes: &RouteSocket) -> Result<Addresses, IpvsError> {
    let ipvs_link = routes.index(LINK)?;
    let service_links = [routes.index(SERVICE_LINK)?, routes.index(DNS_LINK)?];

    let mut found = Addresses::default();
    for entry in routes.addresses(None)? {
        let Some(address) = entry.ipv4() else { continue };
        if ipvs_link == Some(entry.link) {
            found.held.insert(address);
        } else if !service_links.contains(&Some(entry.link)) && !address.is_loopback() {
            found.own.insert(address);
        }
    }
    Ok(found)
}

fn before_5_9(release: &str) -> bool {
    let mut numbers =
        release.split(|letter: char| !letter.is_ascii_digit()).map_while(|part| part.parse().ok());
    let version: (u32, u32) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    version < (5, 9)
}

fn kernel_release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

impl Kernel {
    /// Nothing is opened yet. Monitors run on `tasks`.
    pub fn new(tasks: TaskTracker) -> Self {
        Self { tasks, virtual_server: Mutex::default(), routes: Mutex::default() }
    }

    /// Opens the socket in the calling thread's network namespace, loading the module if needed.
    async fn ipvs_socket(&self) -> Result<Arc<Mutex<IpvsSocket>>, IpvsError> {
        if let Some(server) = &*self.virtual_server.lock() {
            return Ok(server.clone());
        }

        let mut opened = IpvsSocket::open().map_err(IpvsError::Connection)?;
        let mut reason = "it is not loaded".to_owned();
        if opened.is_none() {
            if let Err(error) = process::run("modprobe", &["ip_vs"]).await {
                reason = error.to_string();
            }
            opened = IpvsSocket::open().map_err(IpvsError::Connection)?;
        }

        let server = opened.ok_or_else(|| IpvsError::Absent { release: kernel_release(), reason })?;
        Ok(self.virtual_server.lock().insert(Arc::new(Mutex::new(server))).clone())
    }

    fn route_socket(&self) -> Result<Arc<Mutex<RouteSocket>>, IpvsError> {
        let mut routes = self.routes.lock();
        if let Some(routes) = &*routes {
            return Ok(routes.clone());
        }
        let socket = RouteSocket::open()?;
        Ok(routes.insert(Arc::new(Mutex::new(socket))).clone())
    }
}

#[async_trait]
impl Ipvs for Kernel {
    async fn prepare(&self, strict_arp: bool) -> Result<(), IpvsError> {
        self.ipvs_socket().await?;

        for (name, value) in required_sysctls(strict_arp) {
            replace_sysctl(name, value)?;
        }

        if links::apply([links::Change::AddDummy(LINK.to_owned())]).await.is_err() {
            // Not every kernel has dummy links.
            links::apply([links::Change::AddBridge(LINK.to_owned())]).await?;
        }
        Ok(())
    }

    async fn services(&self) -> Result<Services, IpvsError> {
        let server = self.ipvs_socket().await?;
        run_blocking(move || server.lock().services().map_err(IpvsError::Connection)).await
    }

    async fn destinations(
        &self,
        of: Vec<VirtualService>,
    ) -> Result<BTreeMap<VirtualService, BTreeMap<Destination, Load>>, IpvsError> {
        let server = self.ipvs_socket().await?;
        run_blocking(move || {
            let server = server.lock();
            let found = of.into_iter().map(|service| Ok((service, server.destinations(service)?)));
            found.try_collect_btree().map_err(IpvsError::Connection)
        })
        .await
    }

    async fn change(&self, changes: Vec<Change>) -> Result<(), IpvsError> {
        let server = self.ipvs_socket().await?;
        run_blocking(move || server.lock().change(&changes)).await
    }

    async fn addresses(&self) -> Result<Addresses, IpvsError> {
        let routes = self.route_socket()?;
        run_blocking(move || list_addresses(&routes.lock())).await
    }

    async fn hold(&self, add: Vec<Ipv4Addr>, remove: Vec<Ipv4Addr>) -> Result<(), IpvsError> {
        let mut changes = Vec::with_capacity(add.len() + remove.len());
        for address in add {
            changes.push(links::Change::ReplaceAddress(LINK.to_owned(), IpNet::V4(address.into())));
        }
        for address in remove {
            changes.push(links::Change::DeleteAddress(LINK.to_owned(), IpNet::V4(address.into())));
        }
        if changes.is_empty() {
            return Ok(());
        }

        let routes = self.route_socket()?;
        run_blocking(move || Ok(routes.lock().apply(&changes)?)).await
    }

    fn monitor(&self) -> Result<mpsc::Receiver<()>, IpvsError> {
        let own_port = self.route_socket()?.lock().0.port();
        let socket = netlink::open_bound(None, ADDRESS_CHANGES, SocketFlags::NONBLOCK)
            .and_then(process::register_readable)
            .map_err(IpvsError::Connection)?;

        let (sender, receiver) = mpsc::channel(1);
        self.tasks.spawn_boxed(async move {
            tokio::select! {
                error = forward_changes(socket, own_port, &sender) => {
                    tracing::warn!(%error, "failed to monitor IP address changes");
                }
                () = sender.closed() => {}
            }
        });
        Ok(receiver)
    }
}

/// Signals address changes made by other sockets, until receiving fails.
async fn forward_changes(
    mut socket: AsyncFd<OwnedFd>,
    own_port: u32,
    signals: &mpsc::Sender<()>,
) -> io::Error {
    let mut buffer = vec![0; 1 << 16];
    loop {
        let read =
            |socket: &mut OwnedFd| Ok(rustix::net::recv(&*socket, &mut buffer, RecvFlags::DONTWAIT)?.0);
        let by_others = match socket.async_io_mut(Interest::READABLE, read).await {
            Ok(length) => messages(&buffer[..length])
                .any(|message| message.port != own_port && !links::is_floating(message.body)),
            // The receive buffer overflowed.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NOBUFS.raw_os_error()) => true,
            Err(error) => return error,
        };

        // A full channel already has a pending signal.
        if by_others && let Err(mpsc::error::TrySendError::Closed(())) = signals.try_send(()) {
            std::future::pending::<()>().await;
        }
    }
}

/// Deletes the link and all virtual services, and returns whether the link existed. Without the link the services are
/// not kube-proxy's, and are left alone.
pub async fn clear() -> Result<bool, IpvsError> {
    if RouteSocket::open()?.index(LINK)?.is_none() {
        return Ok(false);
    }

    if let Some(IpvsSocket { socket, family }) = IpvsSocket::open().map_err(IpvsError::Connection)? {
        socket.send(&wire::flush_request(family)).map_err(IpvsError::Connection)?;
        socket.read_acknowledgements(0).map_err(|refused| IpvsError::Connection(refused.source))?;
    }
    links::apply([links::Change::DeleteLink(LINK.to_owned())]).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_are_compared_numerically() {
        for (release, older) in
            [("6.1.0-56-cloud-amd64", false), ("5.9", false), ("5.8.18", true), ("4.19.0", true), ("", true)]
        {
            assert_eq!(before_5_9(release), older, "{release}");
        }
    }

    #[test]
    fn services_are_dumped_until_two_dumps_agree() {
        let stable = |dumps: &[&[u8]]| {
            let mut dumps = dumps.iter().cycle();
            let found = stable_dump(|| Ok(dumps.next().unwrap().iter().map(|key| (*key, ())).collect()));
            found.ok().map(|found| found.into_keys().collect::<Vec<_>>())
        };
        let all = Some(vec![1, 2, 3]);
        assert_eq!(stable(&[&[1, 3], &[1, 2, 3], &[1, 2, 3]]), all, "the first dump skipped one");
        assert_eq!(stable(&[&[1, 2, 3], &[1, 3], &[1, 2, 3]]), all, "the second dump skipped one");
        assert_eq!(stable(&[&[1, 2, 2, 3], &[1, 2, 3]]), all, "repeated entries do no harm");
        assert_eq!(stable(&[&[1, 2], &[1, 3]]), None, "attempts are limited");
    }

    #[tokio::test]
    async fn missing_ipvs_is_reported_with_the_kernel_release() {
        let kernel = Kernel::new(TaskTracker::new());
        match kernel.services().await {
            Ok(_) => {}
            Err(error @ IpvsError::Absent { .. }) => {
                let text = error.to_string();
                assert!(
                    text.contains("module ip_vs is missing") && text.contains(&kernel_release()),
                    "{text}"
                );
            }
            Err(IpvsError::Connection(error)) => {
                assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
            }
            Err(other) => panic!("{other}"),
        }
    }
}
