//! What can happen to a host, and how it ends.

use super::host::Host;
use crate::harness::machine::NODE;
use crate::operations::stalls::{hung_share_command, slow_disk_command};

#[derive(Clone, Copy, Debug)]
pub enum Mishap {
    PowerCut,
    Crash,
    UnpluggedCable,
    Freeze,
    BootBeforeDhcp,
    SlowDisk,
    HungShare,
    HungDaemons,
    HungAgent,
    HungEtcd,
    LostKernelState,
    DamagedFiles,
    ReadOnlyLogs,
    NoFreePids,
    FrozenServer,
}

impl Mishap {
    /// What happens to a machine as a whole.
    pub const OF_MACHINES: [Mishap; 7] = [
        Mishap::PowerCut,
        Mishap::Crash,
        Mishap::UnpluggedCable,
        Mishap::Freeze,
        Mishap::BootBeforeDhcp,
        Mishap::SlowDisk,
        Mishap::HungShare,
    ];

    /// What happens to a part of a machine that stays up.
    pub const OF_PARTS: [Mishap; 8] = [
        Mishap::HungDaemons,
        Mishap::HungAgent,
        Mishap::HungEtcd,
        Mishap::LostKernelState,
        Mishap::DamagedFiles,
        Mishap::ReadOnlyLogs,
        Mishap::NoFreePids,
        Mishap::FrozenServer,
    ];

    pub fn can_strike(self, host: &Host<'_>) -> bool {
        match self {
            Mishap::HungDaemons | Mishap::LostKernelState | Mishap::DamagedFiles | Mishap::ReadOnlyLogs => {
                host.is_node()
            }
            Mishap::HungEtcd | Mishap::FrozenServer => host.is_server(),
            // Only systemd watches an agent without a server.
            Mishap::HungAgent => host.is_node() && host.is_server(),
            _ => true,
        }
    }

    /// Whether the host's containers end.
    pub fn reboots(self) -> bool {
        matches!(self, Mishap::PowerCut | Mishap::BootBeforeDhcp | Mishap::DamagedFiles)
    }

    pub fn begin(self, host: &Host<'_>) {
        match self {
            Mishap::PowerCut => host.machine.switch_off(),
            Mishap::Crash => host.stop(),
            Mishap::SlowDisk => {
                host.run_in_background(&slow_disk_command("$(pgrep -d, -x \"skiff|etcd\")"), "^strace")
            }
            Mishap::HungShare => host.run_in_background(&hung_share_command(&host.share()), "^sleep 7001"),
            Mishap::UnpluggedCable => host.ip("link set eth0 down"),
            Mishap::Freeze => drop(host.machine.inside("sh -c 'kill -STOP -1'")),
            Mishap::BootBeforeDhcp => {
                host.machine.switch_off();
                host.ip("address flush dev eth0");
                host.boot();
            }
            Mishap::HungDaemons => signal(host, "STOP", "^[^ ]* (runtime|dns-daemon) "),
            Mishap::HungAgent => signal(host, "STOP", "^[^ ]* agent "),
            Mishap::HungEtcd => signal(host, "STOP", "^[^ ]*etcd --config-file"),
            Mishap::FrozenServer => signal(host, "STOP", &host.main_process()),
            Mishap::LostKernelState => {
                host.machine
                    .inside("sysctl --write net.ipv4.ip_forward=0 net.bridge.bridge-nf-call-iptables=0");
                host.ip("link delete skiff-pods");
            }
            Mishap::DamagedFiles => {
                host.machine.switch_off();
                let agent = format!("{}/agent", host.data);
                host.cluster.inside(&format!(
                    "for file in $(find {agent}/runtime -maxdepth 3 -name record -o -maxdepth 3 -name '*.json') \
                     {agent}/container-runtime.json {agent}/dns-zone.json {agent}/self-test.json; do \
                     printf '\\377' | dd of=$file bs=1 seek=5 conv=notrunc status=none || exit; done"
                ));
                host.boot();
            }
            Mishap::ReadOnlyLogs => {
                drop(host.machine.inside("mount --bind -o ro /var/log/pods /var/log/pods"))
            }
            Mishap::NoFreePids => {
                let group = pids_cgroup(host);
                host.machine.inside(&format!(
                    "sh -c 'mkdir -p {group} && echo 0 > {group}/pids.max && \
                     for pid in $(pgrep -x skiff); do echo $pid > {group}/cgroup.procs || ! test -e /proc/$pid || exit; done'"
                ));
            }
        }
    }

    pub fn end(self, host: &Host<'_>) {
        match self {
            Mishap::PowerCut => host.boot(),
            Mishap::Crash => host.start(),
            Mishap::SlowDisk => drop(host.machine.inside("pkill -x strace")),
            Mishap::HungShare => {
                host.machine.inside(&format!("umount --lazy --no-canonicalize {}", host.share()));
                host.machine.inside("pkill --full '^sleep 7001'");
            }
            Mishap::Freeze => drop(host.machine.inside("sh -c 'kill -CONT -1'")),
            Mishap::UnpluggedCable | Mishap::BootBeforeDhcp => {
                host.ip("link set eth0 up");
                host.ip(&format!("address replace {}/24 dev eth0", host.machine.address));
                host.ip(&format!("route replace default via {NODE}"));
            }
            // These are Skiff's to mend.
            Mishap::HungDaemons
            | Mishap::HungAgent
            | Mishap::HungEtcd
            | Mishap::LostKernelState
            | Mishap::DamagedFiles => {}
            Mishap::FrozenServer => {
                // Longer than the nodes' grace period.
                host.cluster.inside("sleep 60");
                signal(host, "CONT", &host.main_process());
            }
            Mishap::ReadOnlyLogs => drop(host.machine.inside("umount --lazy /var/log/pods")),
            Mishap::NoFreePids => {
                drop(host.cluster.inside(&format!("echo max > {}/pids.max", pids_cgroup(host))))
            }
        }
    }
}

fn signal(host: &Host<'_>, signal: &str, pattern: &str) {
    host.machine.inside(&format!("pkill --signal {signal} --full '{pattern}'"));
}

/// A cgroup for Skiff's own processes, in either version's hierarchy.
fn pids_cgroup(host: &Host<'_>) -> String {
    let root = host.cluster.inside("cd /sys/fs/cgroup; cd pids 2>/dev/null; pwd");
    format!("{root}{}/system", host.machine.cgroup())
}
