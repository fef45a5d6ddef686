//! `--acme-email`, with the real Traefik and Pebble, which is Let's Encrypt's CA for tests.

use crate::harness::machine::{Cluster, Form, NODE, repository, require_files, until};
use crate::setup::home_server::TRAEFIK;
use crate::setup::procedures::{Host, follow};

const PEBBLE: &str = "out/pebble/usr/bin/pebble";
const SERVER: &str = "172.30.0.11";

/// Traefik trusts Pebble's own certificate.
const CONFIG: &str = r#"
apiVersion: helm.cattle.io/v1
kind: HelmChartConfig
metadata: {name: traefik, namespace: kube-system}
spec:
  valuesContent: |
    env: [{name: LEGO_CA_CERTIFICATES, value: /ca/pebble.crt}]
    volumes: [{name: pebble, mountPath: /ca, type: configMap}]
"#;

/// Its certificates last six minutes, so Traefik renews them at each start, and they are overdue after three.
fn start_pebble(network: &Cluster) {
    let state = network.state().display();
    let config = serde_json::json!({"pebble": {
        "listenAddress": ":14000", "certificate": format!("{state}/pebble.crt"), "privateKey": format!("{state}/pebble.key"),
        "httpPort": 80, "tlsPort": 443, "certificateValidityPeriod": 360,
    }});
    std::fs::write(network.state().join("pebble.json"), config.to_string()).expect("written");
    network.inside(&format!(
        "cd {state}; echo {SERVER} shop.example.com >hosts; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
         -subj /CN=pebble -addext subjectAltName=IP:{NODE} -keyout pebble.key -out pebble.crt"
    ));

    let script =
        format!("mount --bind {state}/hosts /etc/hosts && exec {PEBBLE} -config {state}/pebble.json");
    network.start_program(
        "pebble.log",
        &format!("PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 exec unshare --mount sh -c '{script}'"),
    );
}

/// The serial number of the certificate that is served, if it is Pebble's.
fn served(network: &Cluster) -> Option<String> {
    let connect =
        format!("timeout 5 openssl s_client -connect {SERVER}:443 -servername shop.example.com </dev/null");
    let facts =
        network.try_inside(&format!("{connect} 2>/dev/null | openssl x509 -noout -issuer -serial")).ok()?;
    facts.contains("Pebble").then_some(facts)
}

fn another_address_gets_its_own_account(server: &Host<'_>, network: &Cluster) {
    let file =
        r"skiff kubectl get secret traefik-acme -n kube-system -o 'jsonpath={.data.acme\.json}' | base64 -d";
    assert!(server.run(file).contains("mailto:admin@example.com"));
    let before = served(network);

    server.run("sed -i s/admin@/ops@/ /etc/skiff/config.yaml.d/https.yaml; systemctl restart skiff-server");
    until(180, "a certificate of the new account is served and saved", || {
        let Some(now) = served(network).filter(|now| Some(now) != before.as_ref()) else { return false };
        let saved = format!(r#"{file} | sed -n 's/.*"certificate":"\([^"]*\).*/\1/p' | base64 -d"#);
        server.try_run(&format!("{saved} | openssl x509 -noout -issuer -serial")) == Ok(now)
    });
    assert!(server.run(file).contains("mailto:ops@example.com"));
}

#[test]
fn certificates_are_issued_renewed_kept_and_missed() {
    require_files(&[TRAEFIK, PEBBLE]);
    let network = Cluster::machine("https", Form::Server);
    network.prepare();
    start_pebble(&network);

    let hosts = [Host::start(&network, "server-1", SERVER)];
    let [server] = &hosts;
    server.add_binary();
    server.run(&format!(
        "mkdir -p /etc/skiff /var/lib/skiff/agent/images /var/lib/skiff/server/manifests
         cp {repository}/{TRAEFIK} {repository}/out/images/busybox.tar /var/lib/skiff/agent/images/
         printf 'traefik-image: skiff.local/traefik:3.7\nacme-server: https://{NODE}:14000/dir\n' >/etc/skiff/config.yaml
         echo '{CONFIG}' >/var/lib/skiff/server/manifests/pebble.yaml
         skiff install server
         skiff kubectl create configmap pebble -n kube-system --from-file pebble.crt
         skiff kubectl run shop --image skiff.local/busybox:1.35 --port 80 --expose -- httpd -f",
        repository = repository().display()
    ));

    // Traefik requests no certificate for a name that it has from another Ingress.
    server.run(
        "openssl req -x509 -days 300 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own \
           -addext 'subjectAltName=DNS:*.own.example.com' -keyout own.key -out own.crt
         skiff kubectl create secret tls own --key own.key --cert own.crt
         skiff kubectl create ingress own --rule 'a.own.example.com/*=shop:80,tls=own'
         skiff kubectl create ingress covered --rule 'b.own.example.com/*=shop:80'",
    );

    follow(&hosts, "docs/workloads/https.md", "Turn it on");
    until(60, "the certificate is served", || served(&network).is_some());
    let first = served(&network);
    server.wait_for("skiff why -A", "No problems found");

    let requested = server.run("skiff kubectl get ingressroute traefik-acme -n kube-system -o yaml");
    assert!(!requested.contains("own.example.com"), "{requested}");

    let saved = || server.run("skiff kubectl get secret traefik-acme -n kube-system -o jsonpath={.data}");
    let delete_pod = "skiff kubectl delete pod -n kube-system -l app.kubernetes.io/name=traefik";
    let before = saved();

    // With a finalizer, the old pod stays as one on a lost node does.
    let old = server.run("skiff kubectl get pod -n kube-system -l app.kubernetes.io/name=traefik -o name");
    let set_finalizers = |list: &str| {
        server.run(&format!(r#"skiff kubectl patch -n kube-system {old} --type merge -p '{{"metadata": {{"finalizers": {list}}}}}'"#))
    };
    set_finalizers(r#"["example.com/lost"]"#);
    server.run(&format!("{delete_pod} --wait=false"));
    until(60, "the Service no longer selects the old pod", || {
        !server.run("skiff kubectl get pod -n kube-system -l app.kubernetes.io/instance=traefik-kube-system -o name").contains(&old)
    });
    set_finalizers("[]");
    until(120, "a renewed certificate is served and saved", || {
        served(&network).is_some_and(|now| Some(now) != first) && saved() != before
    });
    another_address_gets_its_own_account(server, &network);
    let renewed = served(&network);

    // Values that rule ACME out must not take the certificates away.
    server.run("echo '    deployment: {replicas: 2}' >>/var/lib/skiff/server/manifests/pebble.yaml");
    server.wait_for("skiff why -n kube-system", "Traefik is left unchanged");
    assert_eq!(served(&network), renewed);
    server.run("sed -i /replicas/d /var/lib/skiff/server/manifests/pebble.yaml");

    // Without the CA, only the snapshot can bring it back.
    network.kill_nine("pebble -config");
    follow(&hosts, "docs/operations/backup.md", "Take a snapshot");
    server.run(&format!("skiff kubectl delete secret traefik-acme -n kube-system; {delete_pod}"));
    follow(&hosts, "docs/operations/restore.md", "A single server");
    server.wait_for("skiff kubectl get secret traefik-acme -n kube-system", "Opaque");
    until(180, "the restored certificate is served", || served(&network) == renewed);

    until(400, "the renewal is missed", || {
        server.try_run("skiff why").is_ok_and(|why| why.contains("has not been renewed"))
    });
    server.wait_for("skiff why", "Traefik says:…connection refused");
}
