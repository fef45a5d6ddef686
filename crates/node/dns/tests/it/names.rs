//! Which names exist and what they resolve to. The end-to-end tests compare generated ones with CoreDNS.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use dns::answer::{Transport, Verdict, answer, complete_cname_response};
use dns::zone::Zone;
use serde_json::{Value, from_value, json};
use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, Question, ResourceRecord, TYPE};

const SUFFIX: &str = ".shop.svc.cluster.local";

fn zone() -> Zone {
    let service = |name: &str, spec: Value| {
        Arc::new(from_value(json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec})).unwrap())
    };
    let slice = |service: &str, address_type: &str, endpoints: Value| {
        let metadata = json!({"namespace": "shop", "labels": {"kubernetes.io/service-name": service}});
        let ports = json!([{"name": "sql", "port": 5432}]);
        let slice = json!({"metadata": metadata, "addressType": address_type, "ports": ports, "endpoints": endpoints});
        Arc::new(from_value(slice).unwrap())
    };
    let alias = |name, target| service(name, json!({"type": "ExternalName", "externalName": target}));
    let services = [
        service(
            "app",
            json!({"clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9", "fd00::9"], "ports": [{"port": 80}]}),
        ),
        service("db", json!({"clusterIP": "None"})),
        service("empty", json!({"clusterIP": "None"})),
        service("named", json!({"clusterIP": "None"})),
        alias("mail", "mx.example.org"),
        alias("dangling", "gone.shop.svc.cluster.local"),
        alias("address", "192.0.2.1"),
    ];
    let slices = [
        slice(
            "app",
            "IPv4",
            json!([{"addresses": ["10.42.0.7"]}, {"addresses": ["172.30.0.2"], "hostname": "app-0"}]),
        ),
        slice(
            "db",
            "IPv4",
            json!([
                {"addresses": ["10.42.0.7"], "hostname": "db-0"},
                {"addresses": ["10.42.0.9"], "conditions": {"ready": false}},
            ]),
        ),
        slice("db", "IPv6", json!([{"addresses": ["fd00:1::"]}])),
        slice("named", "FQDN", json!([{"addresses": ["db.example.org"]}])),
    ];
    Zone::build("cluster.local", &services, &slices)
        .with_namespaces(Some(["idle".to_owned()].into()))
        .with_nodes([("box".to_owned(), vec![[172, 30, 0, 2].into()])].into())
        .with_name_server(vec![[10, 43, 0, 10].into()])
}

/// A name that ends with `@` is in the namespace `shop`.
fn query(record_type: TYPE, name: &str) -> Vec<u8> {
    let name = name.replace('@', SUFFIX);
    let mut packet = Packet::new_query(7);
    packet.questions.push(Question::new(
        Name::new_unchecked(&name),
        record_type.into(),
        CLASS::IN.into(),
        false,
    ));
    packet.build_bytes_vec().unwrap()
}

/// The response code, then the data of the answers, then that of the additional records after a `+`.
fn describe(verdict: Verdict) -> String {
    let Verdict::Answer(bytes) = verdict else { return format!("{verdict:?}") };
    let packet = Packet::parse(&bytes).unwrap();
    let data = |record: &ResourceRecord| match &record.rdata {
        RData::A(a) => Ipv4Addr::from(a.address).to_string(),
        RData::AAAA(aaaa) => Ipv6Addr::from(aaaa.address).to_string(),
        RData::CNAME(name) => name.0.to_string(),
        RData::PTR(name) => name.0.to_string(),
        RData::NS(name) => name.0.to_string(),
        RData::SRV(srv) => format!("{}:{}/{}", srv.target, srv.port, srv.weight),
        other => format!("{:?}", other.type_code()),
    };
    let mut parts = vec![format!("{:?}", packet.rcode())];
    parts.extend(packet.answers.iter().map(data));
    parts.extend(packet.additional_records.iter().map(|record| format!("+{}", data(record))));
    parts.join(" ").replace(SUFFIX, "@")
}

fn check(cases: &[(TYPE, &str, &str)]) {
    let zone = zone();
    for (record_type, name, expected) in cases {
        let found = describe(answer(&zone, &query(*record_type, name), Transport::Udp));
        assert_eq!(found, *expected, "{record_type:?} {name}");
    }
}

#[test]
fn ready_endpoints_have_names_under_every_service() {
    check(&[
        (TYPE::A, "app@", "NoError 10.43.0.9"),
        (TYPE::AAAA, "app@", "NoError fd00::9"),
        (TYPE::A, "app-0.app@", "NoError 172.30.0.2"),
        (TYPE::A, "10-42-0-7.app@", "NoError 10.42.0.7"),
        (TYPE::A, "db@", "NoError 10.42.0.7"),
        (TYPE::AAAA, "fd00-1--0.db@", "NoError fd00:1::"),
        (TYPE::A, "10-42-0-7.db@", "NameError"),
        (TYPE::A, "10-42-0-9.db@", "NameError"),
        (TYPE::A, "empty@", "NameError"),
        (TYPE::CNAME, "named@", "NoError db.example.org"),
    ]);
}

#[test]
fn srv_records_list_ports_with_the_addresses_of_their_targets() {
    let members = "NoError db-0.db@:5432/50 fd00-1--0.db@:5432/50 +10.42.0.7 +fd00:1::";
    check(&[
        (TYPE::SRV, "db@", members),
        (TYPE::SRV, "_sql._tcp.db@", members),
        (TYPE::SRV, "db-0.db@", "NoError db-0.db@:5432/100 +10.42.0.7"),
        (TYPE::SRV, "app@", "NoError app@:80/50 +10.43.0.9 +fd00::9"),
        (TYPE::A, "_sql._tcp.db@", "NoError 10.42.0.7"),
        (TYPE::SRV, "_sql._udp.db@", "NameError"),
        (TYPE::SRV, "_tcp.db@", "NameError"),
    ]);
}

#[test]
fn an_address_has_its_most_specific_name_first() {
    let ipv6 = format!("9.{}0.0.d.f.ip6.arpa", "0.".repeat(27));
    check(&[
        (TYPE::PTR, "9.0.43.10.in-addr.arpa", "NoError app@"),
        (TYPE::PTR, &ipv6, "NoError app@"),
        (TYPE::PTR, "7.0.42.10.in-addr.arpa", "NoError db-0.db@ 10-42-0-7.app@"),
        (TYPE::PTR, "2.0.30.172.in-addr.arpa", "NoError box"),
        (TYPE::PTR, "9.0.42.10.in-addr.arpa", "Forward"),
    ]);
}

#[test]
fn namespaces_pods_nodes_and_the_apex_have_names() {
    check(&[
        (TYPE::A, "idle.svc.cluster.local", "NoError"),
        (TYPE::A, "gone.svc.cluster.local", "NameError"),
        (TYPE::A, "10-1-2-3.idle.pod.cluster.local", "NoError 10.1.2.3"),
        (TYPE::AAAA, "fd00--7.shop.pod.cluster.local", "NoError fd00::7"),
        (TYPE::A, "10-1-2-3.gone.pod.cluster.local", "NameError"),
        (TYPE::A, "10-1-2.shop.pod.cluster.local", "NameError"),
        (TYPE::A, "box", "NoError 172.30.0.2"),
        (TYPE::MX, "box", "Forward"),
        (TYPE::SOA, "cluster.local", "NoError SOA"),
        (TYPE::NS, "cluster.local", "NoError ns.dns.cluster.local +10.43.0.10"),
        (TYPE::TXT, "dns-version.cluster.local", "NoError TXT"),
        (TYPE::A, "notcluster.local", "Forward"),
        (TYPE::Unknown(52), "example.org", "Forward"),
    ]);
}

#[test]
fn an_external_name_is_followed_for_addresses_only() {
    check(&[
        (TYPE::CNAME, "mail@", "NoError mx.example.org"),
        (TYPE::SRV, "mail@", "NoError"),
        (TYPE::A, "dangling@", "NoError"),
        (TYPE::A, "address@", "NameError"),
    ]);
    let without_upstream = complete_cname_response(&zone(), &query(TYPE::A, "mail@"), &[], Transport::Udp);
    assert_eq!(describe(without_upstream), "NoError mx.example.org");
}

#[test]
fn a_datagram_may_be_as_large_as_the_client_offers() {
    let plain = query(TYPE::A, "many@");
    let mut packet = Packet::parse(&plain).unwrap();
    *packet.opt_mut() = Some(OPT { flags: 0, opt_codes: Vec::new(), udp_packet_size: 8192, version: 0 });
    let found = describe(answer(&crate::zone(), &packet.build_bytes_vec().unwrap(), Transport::Udp));
    assert_eq!(found.split(' ').count(), 1 + 200);
}
