//! The packaged Traefik takes the chart's values for HTTP/3 and the file provider.

use crate::harness::machine::{Cluster, Form, NODE, repository, require_files, until};
use crate::setup::home_server::TRAEFIK;

const CONFIG: &str = r#"
apiVersion: helm.cattle.io/v1
kind: HelmChartConfig
metadata: {name: traefik, namespace: kube-system}
spec:
  valuesContent: |
    ports: {websecure: {http3: {enabled: true}}}
    providers:
      file:
        enabled: true
        content: |
          http: {routers: {own: {rule: "Path(`/own`)", service: ping@internal}}}
"#;

/// Sends a QUIC packet of a reserved version, to which a server responds with its own versions (RFC 9000, 6.1).
const QUIC_PROBE: &str = r#"
import socket, sys
client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
client.settimeout(2)
client.sendto((b"\xc0\x0a\x0a\x0a\x0a\x08to-there\x08from-her").ljust(1200, b"\0"), (sys.argv[1], 443))
assert client.recv(1500)[1:5] == bytes(4)
"#;

#[test]
fn traefik_serves_quic_and_the_routes_of_its_file_provider() {
    require_files(&[TRAEFIK]);
    let cluster = Cluster::machine("traefik-values", Form::Server);
    cluster.prepare();
    std::fs::hard_link(repository().join(TRAEFIK), cluster.data().join("agent/images/traefik.tar"))
        .expect("the image");
    let flags = "--enable traefik --traefik-image skiff.local/traefik:3.7 --disable-self-test";
    cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
    until(120, "Traefik is installed", || cluster.try_kubectl("get -n kube-system service traefik").is_ok());

    cluster.apply(CONFIG);
    let request = format!("curl -skfi --noproxy '*' --max-time 2 https://{NODE}/own");
    until(240, "the file's route is served, and HTTP/3 advertised", || {
        cluster.try_inside(&request).is_ok_and(|response| response.contains(r#"h3=":443""#))
    });

    let probe = cluster.state().join("quic.py");
    std::fs::write(&probe, QUIC_PROBE).expect("written");
    until(60, "QUIC is served", || {
        cluster.try_inside(&format!("python3 {} {NODE}", probe.display())).is_ok()
    });
}
