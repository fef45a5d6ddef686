//! The `container_network_*` families, by interface.

use host::network::LinkStats;
use jiff::Timestamp;

use super::cgroups::Cgroup;
use super::start_family;
use crate::shared::metrics::Page;

type Family = (&'static str, &'static str, fn(&LinkStats) -> u64);

const FAMILIES: &[Family] = &[
    ("container_network_receive_bytes_total", "Inbound bytes.", |link| link.received.bytes),
    ("container_network_receive_errors_total", "Inbound errors.", |link| link.received.errors),
    ("container_network_receive_packets_dropped_total", "Inbound drops.", |link| link.received.dropped),
    ("container_network_receive_packets_total", "Inbound packets.", |link| link.received.packets),
    ("container_network_transmit_bytes_total", "Outbound bytes.", |link| link.sent.bytes),
    ("container_network_transmit_errors_total", "Outbound errors.", |link| link.sent.errors),
    ("container_network_transmit_packets_dropped_total", "Outbound drops.", |link| link.sent.dropped),
    ("container_network_transmit_packets_total", "Outbound packets.", |link| link.sent.packets),
];

pub(super) fn write(page: &mut Page, cgroups: &[Cgroup<'_>], at: Timestamp) {
    for (name, help, value) in FAMILIES {
        start_family(page, name, help);
        for cgroup in cgroups {
            for link in &cgroup.network {
                page.add(&cgroup.labels(&[("interface", &link.link)]), value(link) as f64, Some(at));
            }
        }
    }
}
