//! Real third-party programs in pods, using the API through their own clients: Traefik and Patroni with PostgreSQL.

use k8s_openapi::api::apps::v1::Deployment;

use crate::harness::machine::{Cluster, Form, NODE, repository, require_files, until};

/// A cluster that has the application's image, and whose server has applied its manifests.
fn deploy(application: &str) -> Cluster {
    let archive = format!("out/images/applications/{application}.tar");
    require_files(&[&archive]);
    let cluster = Cluster::machine(application, Form::Server);
    let images = cluster.data().join("agent/images");
    std::fs::create_dir_all(&images).expect("a directory for images");
    std::fs::hard_link(repository().join(archive), images.join(format!("{application}.tar")))
        .expect("the image");
    cluster.begin();
    cluster.kubectl(&format!("apply -f crates/testing/e2e/tests/e2e/node/applications/{application}.yaml"));
    cluster
}

#[test]
fn traefik_serves_an_ingress() {
    let cluster = deploy("traefik");
    let key = cluster.state().join("shop.key");
    let certificate = cluster.state().join("shop.crt");
    let key = key.display();
    let certificate = certificate.display();
    cluster.inside(&format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop.example \
         -addext subjectAltName=DNS:shop.example -keyout {key} -out {certificate}"
    ));
    cluster.kubectl(&format!("create secret tls shop-tls --key {key} --cert {certificate}"));
    cluster.api().wait_until_ready::<Deployment>("traefik");
    cluster.wait_for(60, "ingress/shop", ".status.loadBalancer.ingress[0].ip", |address| address == NODE);

    let curl =
        |options: &str| cluster.try_inside(&format!("curl -s --max-time 10 {options}")).unwrap_or_default();
    let plain = format!("-H 'Host: shop.example' http://{NODE}:30080/");
    for pod in ["shop-0", "shop-1"] {
        until(60, "the Ingress reaches every backend", || curl(&plain) == pod);
    }
    let secure =
        format!("--cacert {certificate} --resolve shop.example:30443:{NODE} https://shop.example:30443/");
    until(60, "the Secret's certificate is served", || curl(&secure).starts_with("shop-"));
    assert_eq!(curl(&format!("-H 'Host: other.example' http://{NODE}:30080/")), "404 page not found");

    cluster.kubectl(r#"patch statefulset shop -p '{"spec": {"ordinals": {"start": 1}}}'"#);
    until(60, "Traefik follows the EndpointSlices", || {
        let mut backends = [curl(&plain), curl(&plain)];
        backends.sort();
        backends == ["shop-1", "shop-2"]
    });
    cluster.wait_until_why_finds_no_problem();
}

#[test]
fn patroni_fails_over_and_keeps_its_rows() {
    let cluster = deploy("patroni");
    let (first, second) = roles(&cluster);
    until(60, "the Service leads to the primary", || sql(&cluster, &second, "db", "select 1").is_ok());
    let fill = "create table rows as select generate_series(1, 1000) as id";
    sql(&cluster, &second, "db", fill).expect("the primary accepts writes");

    // The primary dies without releasing its lock, and cannot come back while the node is cordoned.
    cluster.kubectl("cordon skiff-node");
    cluster.inside(&format!("kill -STOP {}", cluster.container_process(&first)));
    cluster.kubectl(&format!("delete pod {first} --grace-period=1 --timeout=120s"));
    cluster.wait_for(180, "endpoints/db", ".metadata.annotations.leader", |leader| leader == second);
    let writable = "select pg_is_in_recovery()";
    until(120, "the Service leads to the new primary", || {
        sql(&cluster, &second, "db", writable).is_ok_and(|recovering| recovering == "f")
    });
    assert_eq!(sql(&cluster, &second, "db", "select count(*) from rows"), Ok("1000".to_owned()));
    sql(&cluster, &second, "db", "insert into rows values (1001)").expect("the new primary accepts writes");

    cluster.kubectl("uncordon skiff-node");
    assert_eq!(roles(&cluster), (second.clone(), first.clone()), "the old primary follows the new one");
    let has_all_rows =
        |pod: &str| sql(&cluster, pod, "/data", "select count(*) from rows").is_ok_and(|n| n == "1001");
    until(120, "the old primary catches up", || has_all_rows(&first));

    // With both pods gone at once, the rows can only come from the PVCs.
    cluster.kubectl("delete pod db-0 db-1 --timeout=120s");
    for pod in [first, second] {
        until(180, "the rows are back", || has_all_rows(&pod));
    }
    cluster.wait_until_why_finds_no_problem();
}

/// Waits for a primary and its synchronous standby, and returns their names.
fn roles(cluster: &Cluster) -> (String, String) {
    let is_pod = |name: &str| ["db-0", "db-1"].contains(&name);
    let primary = cluster.wait_for(240, "endpoints/db", ".metadata.annotations.leader", is_pod);
    let standby = cluster.wait_for(240, "endpoints/db-sync", ".metadata.annotations.sync_standby", |name| {
        is_pod(name) && name != primary
    });
    (primary, standby)
}

/// Runs a statement with the psql of a pod, against a host name or the socket directory.
fn sql(cluster: &Cluster, pod: &str, host: &str, statement: &str) -> Result<String, String> {
    cluster.try_kubectl(&format!("exec {pod} -- psql 'host={host} connect_timeout=10' -tAc '{statement}'"))
}
