//! From `skiff install` to an application behind an Ingress, then through a reboot with a new address, on a host that is
//! not Skiff's alone: its FORWARD policy is DROP, dnsmasq has port 53, and all images come from a private registry.
//!
//! The host is a [`Neighbour`]. The first machine is the rest of its network: the registry and the client.

use crate::harness::machine::{Cluster, Form, NODE, binary, require_files, until};
use crate::harness::neighbour::Neighbour;
use crate::harness::runtime::Runtime;
use crate::node::registries::{REGISTRY_NAME, secure_config, start_registry};
use crate::setup::system::SYSTEMCTL;

pub const TRAEFIK: &str = "out/images/applications/traefik.tar";

/// What the host runs at each boot. Its `/run` and its firewall start empty.
const BOOT: &str = r#"
set -e
mount -t tmpfs run /run
mkdir -p /run/systemd/system
iptables -P FORWARD DROP
dnsmasq --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --local=/example/ --host-record=REGISTRY
[ ! -e /etc/systemd/system/skiff-server.service ] || systemctl restart skiff-server.service
"#;

/// An application that serves the file which it wrote to its volume at its first start.
const SHOP: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shop}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      containers:
        - name: main
          image: busybox:1.35
          command:
            - sh
            - -c
            - |
              [ -s /www/index.html ] || echo "shop $(cat /proc/sys/kernel/random/uuid)" >/www/index.html
              exec httpd -f -p 8080 -h /www
          volumeMounts: [{name: data, mountPath: /www}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: shop}}]
---
{apiVersion: v1, kind: Service, metadata: {name: shop}, spec: {selector: {app: shop}, ports: [{port: 80, targetPort: 8080}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  rules:
    - host: shop.example
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}]
---
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: strip}, spec: {stripPrefix: {prefixes: [/shop]}}}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: shop}
spec:
  entryPoints: [extra]
  routes: [{match: PathPrefix(`/shop`), middlewares: [{name: strip}], services: [{name: shop, port: 80}]}]
---
apiVersion: helm.cattle.io/v1
kind: HelmChartConfig
metadata: {name: traefik, namespace: kube-system}
spec:
  valuesContent: "ports: {extra: {port: 8100, exposedPort: 81, expose: {default: true}}}"
"#;

#[test]
fn an_installed_server_serves_an_ingress_before_and_after_a_reboot() {
    require_files(&[TRAEFIK]);
    let network =
        Cluster::machine("home-server", Form::Server).with_runtime(Runtime::Containerd.unless_overridden());
    network.prepare();
    prepare_disk(&network);
    let host = boot(&network, "172.30.0.10");
    configure(&network, &host);
    host.inside(&format!("{} install server", binary().display()));
    let page = serves(&network, &host);

    host.switch_off();
    network.inside("ip link delete veth10; ip netns delete home");
    let host = boot(&network, "172.30.0.11");
    assert_eq!(serves(&network, &host), page, "the volume has survived");
    let address = "{.items[*].status.addresses[?(@.type==\"InternalIP\")].address}";
    assert_eq!(
        kubectl(&network, &host, &format!("get nodes -o jsonpath='{address}'")).as_deref(),
        Ok(host.address)
    );
    assert!(host.inside("iptables -S FORWARD").contains("-P FORWARD DROP"), "the host's policy stays");
    host.inside("pgrep dnsmasq");
}

/// Creates the files that outlast a reboot. They are mounted on the first machine, whose mounts the host inherits.
pub fn prepare_disk(network: &Cluster) {
    let state = network.state().display();
    let systemctl = SYSTEMCTL.replace("LOG", &format!("{state}/server.log"));
    std::fs::write(network.state().join("systemctl"), systemctl).expect("a script");
    let boot = BOOT.replace("REGISTRY", &format!("{REGISTRY_NAME},{NODE}"));
    std::fs::write(network.state().join("boot"), boot).expect("a script");
    network.inside(&format!(
        "set -e; cd {state}; mkdir disk; mount -t tmpfs disk disk; mkdir disk/etc disk/work; \
         mount -t overlay etc -o lowerdir=/etc,upperdir={state}/disk/etc,workdir={state}/disk/work /etc; \
         rm -rf /etc/resolv.conf /etc/skiff /etc/systemd/system; mkdir -p /etc/skiff /etc/systemd/system; \
         echo nameserver 127.0.0.1 >/etc/resolv.conf; \
         mount -t tmpfs programs /usr/local/bin; install -m 755 systemctl /usr/local/bin"
    ));
}

pub fn boot<'a>(network: &'a Cluster, address: &'a str) -> Neighbour<'a> {
    let host = Neighbour::connect(network, "home", address);
    let state = network.state().display();
    let booted = network.state().join(format!("booted-{address}"));
    network.inside(&format!("rm {}/agent/images/*.tar", host.data().display()));
    host.switch_on(&format!("sh {state}/boot >>{state}/server.log 2>&1 && touch {};", booted.display()));
    until(60, "the host has booted", || booted.exists());
    host
}

/// Everything that the user writes: `config.yaml`, `registries.yaml` with its certificates, and one manifest.
fn configure(network: &Cluster, host: &Neighbour<'_>) {
    let images = [("library/busybox:1.35", "out/images/busybox.tar"), ("traefik:3.7", TRAEFIK)];
    let registry = start_registry(network, &images);
    let config = format!(
        "data-dir: {}\ncgroup-root: {}\nenable: [traefik]\ntraefik-image: {REGISTRY_NAME}:5443/traefik:3.7\n\
         disable-default-registry-endpoint: true\n",
        host.data().display(),
        host.cgroup()
    );
    std::fs::write(registry.join("config.yaml"), config).expect("a file");
    let mirror = format!("mirrors:\n  docker.io:\n    endpoint: [https://{REGISTRY_NAME}:5443]\n");
    std::fs::write(registry.join("registries.yaml"), mirror + &secure_config(REGISTRY_NAME)).expect("a file");
    network.inside(&format!("cd {}; cp *.yaml server.pem client.* /etc/skiff", registry.display()));
    let manifests = host.data().join("server/manifests");
    std::fs::create_dir_all(&manifests).expect("a directory");
    std::fs::write(manifests.join("shop.yaml"), SHOP).expect("a file");
}

/// Runs kubectl with the server's own kubeconfig, on the first machine, at the host's address.
fn kubectl(network: &Cluster, host: &Neighbour<'_>, arguments: &str) -> Result<String, String> {
    let kubeconfig = host.data().join("server/cred/admin.kubeconfig");
    network.try_inside(&format!(
        "out/bin/kubectl --kubeconfig {} --server https://{}:6443 --request-timeout 20s {arguments}",
        kubeconfig.display(),
        host.address
    ))
}

/// Waits until the application is served at the host's address, and its pod resolves names. Returns its page.
fn serves(network: &Cluster, host: &Neighbour<'_>) -> String {
    let _diagnosis = Diagnosis(network, host);
    let get = |scheme: &str| {
        let url = format!("{scheme}://{}/", host.address);
        network
            .try_inside(&format!("curl -sfk --max-time 2 -H 'Host: shop.example' {url}"))
            .unwrap_or_default()
    };
    until(240, "the Ingress serves the application", || get("http").starts_with("shop "));
    let route = format!("curl -sf --max-time 2 http://{}:81/shop/", host.address);
    until(240, "the IngressRoute serves it on the port of the HelmChartConfig", || {
        network.try_inside(&route).is_ok_and(|page| page.starts_with("shop "))
    });
    // Not through Traefik, whose pod may be being replaced.
    let read_page = || kubectl(network, host, "exec deployment/shop -- cat /www/index.html");
    until(60, "the page can be read", || read_page().is_ok());
    let page = read_page().expect("the page");
    until(60, "it is served over TLS", || get("https") == page);
    let status = "get ingress shop -o jsonpath='{.status.loadBalancer.ingress[*].ip}'";
    until(60, "the Ingress has the host's address", || {
        kubectl(network, host, status).as_deref() == Ok(host.address)
    });
    // The cluster's names come from Skiff, and the others from dnsmasq.
    let lookup =
        |name: &str| kubectl(network, host, &format!("exec deployment/shop -- nslookup -type=a {name}"));
    let service =
        kubectl(network, host, "get service shop -o jsonpath='{.spec.clusterIP}'").expect("a Service");
    for (name, address) in [("shop.default.svc.cluster.local", service.as_str()), (REGISTRY_NAME, NODE)] {
        until(60, name, || lookup(name).is_ok_and(|found| found.contains(&format!("Address: {address}"))));
    }
    let outside = format!("exec deployment/shop -- busybox timeout 20 wget -q -O - http://{NODE}:5000/v2/");
    assert_eq!(kubectl(network, host, &outside).as_deref(), Ok("{}"), "pods reach the host's network");
    page
}

/// Prints the cluster's state if the test fails.
struct Diagnosis<'a>(&'a Cluster, &'a Neighbour<'a>);

impl Drop for Diagnosis<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Self(network, host) = *self;
            let logs = format!(
                "tail -n 40 {}/server.log {}/agent/agent.log",
                network.state().display(),
                host.data().display()
            );
            let objects = kubectl(network, host, "get nodes,pods,services,ingresses,events -A -o wide");
            for text in [objects, network.try_inside(&logs)] {
                eprintln!("{}", text.unwrap_or_else(|error| error));
            }
        }
    }
}
