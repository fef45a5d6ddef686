//! Who came first on one port of one Service: the Service, or programs of the host. Pure.
//!
//! Who listens right now does not decide that. After a reboot sshd may start later than Skiff, and any user's program earlier.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use pod_rules::host_ports::Port;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::sockets::Socket;

/// How long a program keeps its port after it has closed it, so that it can restart.
const RESTART_TIME: Duration = Duration::from_mins(1);
/// The same for a daemon on loopback, such as a database. Its clients would send their passwords to a pod, while the Service
/// loses little.
const MAINTENANCE_TIME: Duration = Duration::from_hours(24);
/// How long the host's daemons may take to start. A new Service may have come while one was restarting, or the host booting.
const BOOT_TIME: Duration = Duration::from_mins(5);
/// Any user can bind a port on many addresses.
const MAX_PROGRAMS: usize = 64;

/// How far the Service has got with the port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    /// This node has never served it.
    Unserved,
    /// It has for less than [`BOOT_TIME`].
    New,
    Settled,
}

/// A program that came before the Service.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Program {
    address: IpAddr,
    user: u32,
    /// Whether it listens, or is expected back.
    is_holding: bool,
    /// Unset after loading, since the host may have rebooted.
    #[serde(skip)]
    held_until: Option<Instant>,
}

impl Program {
    fn socket(&self) -> Socket {
        Socket { user: self.user, address: self.address }
    }

    fn hold_time(&self) -> Duration {
        let is_daemon = self.socket().is_of_system() && !self.socket().is_of_root();
        if is_daemon && self.address.is_loopback() { MAINTENANCE_TIME } else { RESTART_TIME }
    }
}

/// The state of one port.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Claim {
    pub port: Port,
    stage: Stage,
    programs: Vec<Program>,
    /// The Service had the port under an earlier release, and takes it until its annotation says whether it may.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_annotation: bool,
    #[serde(skip)]
    settles_at: Option<Instant>,
}

impl Claim {
    /// For a port that a Service has just published. Whoever listens now came first.
    pub fn new(port: Port, listening: &BTreeSet<Socket>, now: Instant) -> Self {
        let mut claim = Self {
            port,
            stage: Stage::Unserved,
            programs: Vec::new(),
            awaits_annotation: false,
            settles_at: None,
        };
        for socket in listening {
            claim.hold(*socket, now);
        }
        claim
    }

    /// The sockets, open or not, that the Service must leave alone.
    pub fn held(&self) -> impl Iterator<Item = Socket> {
        self.programs.iter().filter(|program| program.is_holding).map(Program::socket)
    }

    /// Records that the node serves the port.
    pub fn mark_served(&mut self, now: Instant) {
        if self.stage == Stage::Unserved {
            self.stage = Stage::New;
            self.settles_at = Some(now + BOOT_TIME);
        }
    }

    /// Ends the time in which a daemon that starts counts as the first.
    pub fn settle(&mut self) {
        self.stage = Stage::Settled;
    }

    /// Updates it with the sockets that are open now. Returns whether anything changed but the time.
    pub fn observe(&mut self, listening: &BTreeSet<Socket>, now: Instant) -> bool {
        let before = (self.stage, Vec::from_iter(self.held()));
        for socket in listening {
            if self.has_precedence(*socket) {
                self.hold(*socket, now);
            }
        }

        for program in &mut self.programs {
            let after_loading = now + program.hold_time().max(BOOT_TIME);
            program.is_holding &= now < *program.held_until.get_or_insert(after_loading);
        }
        // A daemon gets its port back whenever it returns. A person could do that to take the Service down.
        self.programs.retain(|program| program.is_holding || program.socket().is_of_system());

        if self.stage == Stage::New && now >= *self.settles_at.get_or_insert(now + BOOT_TIME) {
            self.settle();
        }
        before != (self.stage, Vec::from_iter(self.held()))
    }

    fn has_precedence(&self, socket: Socket) -> bool {
        if self.programs.iter().any(|program| program.socket() == socket) {
            return true;
        }

        // Only root: another user could take the place of a Service there, such as the registry that the node pulls from.
        if socket.is_of_root() && socket.address.is_loopback() {
            return true;
        }

        // The host's address, or the daemon's configuration, may have changed.
        let has_moved =
            self.programs.iter().any(|program| program.user == socket.user && !program.address.is_loopback());
        socket.is_of_system() && (self.stage != Stage::Settled || has_moved)
    }

    fn hold(&mut self, socket: Socket, now: Instant) {
        self.programs.retain(|program| program.is_holding || program.socket() != socket);
        let position = self.programs.iter().position(|program| program.socket() == socket);
        if position.is_none() && self.programs.len() < MAX_PROGRAMS {
            let Socket { user, address } = socket;
            self.programs.push(Program { address, user, is_holding: true, held_until: None });
        }

        if let Some(program) = self.programs.iter_mut().find(|program| program.socket() == socket) {
            // Not sooner than before: a daemon may restart while the host is still booting.
            program.held_until = program.held_until.max(Some(now + program.hold_time()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: Port = Port { number: 22, is_udp: false };
    const ROOT: u32 = 0;
    const DAEMON: u32 = 113;
    const PERSON: u32 = 1000;

    fn socket(user: u32, address: &str) -> BTreeSet<Socket> {
        [Socket { user, address: address.parse().unwrap() }].into()
    }

    fn is_held(claim: &mut Claim, listening: &BTreeSet<Socket>, now: Instant) -> bool {
        claim.observe(listening, now);
        claim.held().next().is_some()
    }

    fn reboot(claim: &Claim) -> Claim {
        serde_json::from_str(&serde_json::to_string(claim).unwrap()).unwrap()
    }

    fn served(now: Instant) -> Claim {
        let mut claim = Claim::new(PORT, &BTreeSet::new(), now);
        claim.mark_served(now);
        claim
    }

    #[test]
    fn the_first_program_keeps_the_port_through_a_restart_and_a_reboot() {
        let (start, none) = (Instant::now(), BTreeSet::new());
        for user in [ROOT, DAEMON, PERSON] {
            let mut claim = Claim::new(PORT, &socket(user, "0.0.0.0"), start);
            assert!(is_held(&mut claim, &none, start + RESTART_TIME / 2));

            let mut rebooted = reboot(&claim);
            assert!(is_held(&mut rebooted, &none, start));
            assert!(is_held(&mut rebooted, &none, start + BOOT_TIME / 2));
            assert!(!is_held(&mut rebooted, &none, start + BOOT_TIME));
            assert!(!is_held(&mut claim, &none, start + RESTART_TIME));
        }
    }

    #[test]
    fn only_the_system_gets_back_a_port_that_it_has_given_up() {
        let (start, none) = (Instant::now(), BTreeSet::new());
        for (user, address, is_back) in
            [(ROOT, "0.0.0.0", true), (DAEMON, "192.0.2.9", true), (PERSON, "0.0.0.0", false)]
        {
            let mut claim = Claim::new(PORT, &socket(user, "0.0.0.0"), start);
            assert!(claim.observe(&none, start + RESTART_TIME));
            claim.settle();

            let mut claim = reboot(&claim);
            assert!(!is_held(&mut claim, &none, start), "a reboot does not interrupt the Service");
            assert_eq!(is_held(&mut claim, &socket(user, address), start), is_back, "{user}");
        }
    }

    #[test]
    fn a_database_keeps_loopback_during_maintenance_and_gains_no_other_address() {
        let start = Instant::now();
        let mut claim = Claim::new(PORT, &socket(DAEMON, "127.0.0.1"), start);
        claim.settle();

        claim.observe(&socket(DAEMON, "0.0.0.0"), start + MAINTENANCE_TIME / 2);
        assert_eq!(BTreeSet::from_iter(claim.held()), socket(DAEMON, "127.0.0.1"));
    }

    #[test]
    fn a_later_program_wins_only_as_a_daemon_of_a_booting_host_or_as_root_on_loopback() {
        let (start, none) = (Instant::now(), BTreeSet::new());
        for (user, address, wins_early, wins_late) in [
            (ROOT, "0.0.0.0", true, false),
            (ROOT, "127.0.0.1", true, true),
            (DAEMON, "127.0.0.1", true, false),
            (PERSON, "0.0.0.0", false, false),
            (PERSON, "127.0.0.1", false, false),
        ] {
            let later = socket(user, address);
            assert_eq!(is_held(&mut served(start), &later, start + BOOT_TIME / 2), wins_early, "{later:?}");

            let mut claim = served(start);
            assert!(claim.observe(&none, start + BOOT_TIME));
            assert_eq!(is_held(&mut reboot(&claim), &later, start), wins_late, "{later:?}");
        }
    }
}
