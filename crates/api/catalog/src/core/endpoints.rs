//! Endpoints, the older form of EndpointSlices.

use std::net::IpAddr;

use api_machinery::field::Errors;
use api_machinery::go_text::join_host_port;
use api_machinery::names;
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::fill::{Fill, each_mut, fill, text};
use crate::print::{NONE, integer_or_zero, truncated_list};

pub(crate) fn summary(endpoints: &Value, _: Timestamp) -> Value {
    let mut all: Vec<String> = Vec::new();
    for subset in endpoints["subsets"].array_or_empty() {
        let addresses = || subset["addresses"].array_or_empty().iter().map(|a| text(a, "ip"));
        let ports = subset["ports"].array_or_empty();
        if ports.is_empty() {
            all.extend(addresses().map(str::to_owned));
        }
        for port in ports {
            all.extend(addresses().map(|ip| join_host_port(ip, integer_or_zero(&port["port"]))));
        }
    }

    truncated_list(&all, NONE)
}

pub(crate) fn default(endpoints: &mut Value) {
    for subset in each_mut(endpoints, "subsets") {
        for port in each_mut(subset, "ports") {
            fill(port, &[("protocol", Fill::Text("TCP"))]);
        }
    }
}

/// Follows upstream's `validateEndpointSubsets`.
pub(crate) fn validate(endpoints: &Value, errors: &mut Errors) {
    let root = At::root(endpoints);
    for subset in root.get("subsets").items() {
        let ready = subset.get("addresses");
        let not_ready = subset.get("notReadyAddresses");
        if ready.is_empty() && not_ready.is_empty() {
            subset.required(errors, "must specify `addresses` or `notReadyAddresses`");
        }
        for list in [&ready, &not_ready] {
            for address in list.items() {
                validate_endpoint_ip(&address.get("ip"), errors);
                check::name(&address.get("hostname"), names::is_dns1123_label, errors);
                check::name_if_set(&address.get("nodeName"), names::is_dns1123_subdomain, errors);
            }
        }

        let ports = subset.get("ports");
        for port in ports.items() {
            let name = port.get("name");
            if ports.len() > 1 && name.is_empty() {
                name.required(errors, "");
            }
            check::name(&name, names::is_dns1123_label, errors);
            check::port_number(&port.get("port"), errors);
            check::required_one_of(&port.get("protocol"), &["SCTP", "TCP", "UDP"], errors);
            check::name_if_set(&port.get("appProtocol"), names::is_qualified_name, errors);
        }
    }
}

/// Other hosts must be able to reach an endpoint, so upstream's `ValidateEndpointIP` excludes these special addresses.
pub(crate) fn validate_endpoint_ip(at: &At, errors: &mut Errors) {
    check::ip(at, errors);
    let Some(ip) = check::parse_sloppy_ip(at.text()).map(|ip| ip.to_canonical()) else {
        return at.invalid_text(errors, "must be a valid IP address");
    };

    let mut report = |detail: &str| at.invalid(errors, detail);
    if ip.is_unspecified() {
        report(&format!("may not be unspecified ({})", at.text()));
    }
    if ip.is_loopback() {
        report("may not be in the loopback range (127.0.0.0/8, ::1/128)");
    }

    let (link_local, link_multicast) = match ip {
        IpAddr::V4(v4) => (v4.is_link_local(), v4.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(v6) => (v6.segments()[0] & 0xffc0 == 0xfe80, v6.segments()[0] & 0xff0f == 0xff02),
    };
    if link_local {
        report("may not be in the link-local range (169.254.0.0/16, fe80::/10)");
    }
    if link_multicast {
        report("may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)");
    }
}
