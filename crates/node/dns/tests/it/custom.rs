//! `hosts`, `rewrite` and `template` from `coredns-custom`, as clients see them.

use dns::forward::Forwarder;
use dns::stub_domains::{COREDNS_CUSTOM, Parser};

use super::*;

const OVERRIDE: &str = r#"
rewrite name Login.test web.shop.svc.cluster.local
rewrite name outside.test example.org
rewrite name prefix pre nas
rewrite name substring sub nas
rewrite name suffix .shop.test .shop.svc.cluster.local answer auto
rewrite stop {
  name regex (.*)\.re\.test {1}.shop.svc.cluster.local
  answer name (.*)\.shop\.svc\.cluster\.local {1}.re.test
}
rewrite continue name a.test b.test
rewrite name b.test nas.lan
hosts /etc/coredns/custom/lan.hosts {
  192.0.2.9 mx.example.org
  fallthrough
}
template IN A apps.test {
  match ^ip-(?P<last>[0-9]+)[.]apps[.]test[.]$
  answer "{{ .Name }} 60 IN A 192.0.2.{{ .Group.last }}" # one address for each name
  fallthrough
}
template IN A apps.test {
  answer "{{ .Name }} 60 IN A 192.0.2.80"
}
template IN ANY ingress.test {
  match "^(.*)\.ingress\.test\.$"
  answer "{{ .Name }} IN CNAME {{ index .Match 1 }}.shop.svc.cluster.local."
}
template IN A loop.test {
  answer "{{ .Name }} CNAME loop.test."
}
template ANY ANY blocked.test {
  rcode NXDOMAIN
}
"#;
const SERVER: &str =
    "home.test:53 {\r\n  hosts {\r\n    192.0.2.5 nas.home.test\r\n    2001:db8::5 six.home.test\r\n  }\r\n}";

#[tokio::test]
async fn plugins_apply_and_responses_have_the_clients_name() {
    let tasks = TaskTracker::new();
    let stop = CancellationToken::new();
    let data =
        [("a.override", OVERRIDE), ("home.server", SERVER), ("lan.hosts", "192.0.2.6 nas.lan # disks")];
    let mut parser = Parser::new("cluster.local", &[]);
    assert_eq!(
        parser.add(COREDNS_CUSTOM, &data.map(|(key, text)| (key.into(), text.into())).into()),
        [""; 0]
    );
    let forwarder = Forwarder::new(Upstreams::Fixed(vec![upstream(&tasks).await]), Entropy::seeded(7));
    forwarder.set_stub_domains(parser.finish());
    let zone = Arc::new(RwLock::new(Arc::new(zone())));
    let server =
        Server::with_forwarder(LOOPBACK, zone, Arc::new(forwarder), Entropy::seeded(7)).await.unwrap();
    let address = server.address().unwrap();
    server.start(&tasks, &stop);
    for (name, expected) in [
        ("NAS.home.test", "NoError 192.0.2.5"),
        ("six.home.test", "NoError"),
        ("other.home.test", "ServerFailure"),
        ("LOGIN.test", "NoError 10.43.0.9"),
        ("outside.test", "NoError 192.0.2.1"),
        ("pre.lan", "NoError 192.0.2.6"),
        ("sub.lan", "NoError 192.0.2.6"),
        ("a.test", "NoError 192.0.2.6"),
        ("web.shop.test", "NoError 10.43.0.9"),
        ("none.shop.test", "NameError"),
        ("alias.re.test", "NoError = web.shop.svc.cluster.local 10.43.0.9"),
        ("mail.shop.svc.cluster.local", "NoError = mx.example.org 192.0.2.9"),
        ("web.shop.svc.cluster.local", "NoError 10.43.0.9"),
        ("IP-7.apps.test", "NoError 192.0.2.7"),
        ("ip-700.apps.test", "ServerFailure"),
        ("a.b.apps.test", "NoError 192.0.2.80"),
        ("web.ingress.test", "NoError = web.shop.svc.cluster.local 10.43.0.9"),
        ("ingress.test", "ServerFailure"),
        ("loop.test", "ServerFailure"),
        ("ads.blocked.test", "NameError"),
        ("example.org", "NoError 192.0.2.1"),
    ] {
        let query = query(name, Some(1232));
        for response in [by_udp(address, &query).await, by_tcp(address, &query).await] {
            assert_eq!(print(&response), expected, "{name}");
            let response = Packet::parse(&response).unwrap();
            assert_eq!(response.questions[0].qname.to_string(), name);
            assert!(response.answers.first().is_none_or(|first| first.name.to_string() == name), "{name}");
        }
    }
    let truncated = by_udp(address, &query("many.shop.test", None)).await;
    assert!(truncated.len() <= 512 && print(&truncated).starts_with("NoError cut 10.42."));
    stop.cancel();
}
