//! The console serves an administrator, whatever a team has written, and gives a team's link only the team's rights.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{IMAGE, ODD_TEAM, create, object, pod};
use crate::harness::machine::{Cluster, NODE, binary, until};

const FORWARDED_PORT: u16 = 8200;

/// The odd team's objects and the shop must be there.
pub(super) fn the_console_keeps_the_teams_apart(cluster: &Cluster) {
    let kubeconfig = write_kubeconfig(cluster);
    let administrator = Console::start(cluster, "console.log", &format!("--kubeconfig {kubeconfig}"));

    pages_show_the_shop_beside_odd_objects(&administrator);
    a_confined_console_stays_in_its_context(cluster, &kubeconfig);
    a_service_does_not_get_a_forwarded_port(&administrator);

    let log = administrator.read_log();
    assert!(!log.contains("panicked"), "{log}");
}

/// Its contexts are `admin`, which is the current one, and `odd`.
fn write_kubeconfig(cluster: &Cluster) -> String {
    cluster.kubectl("-n odd create rolebinding console --clusterrole admin --serviceaccount odd:default");
    let token = cluster.kubectl("-n odd create token default");
    let mut config: Value =
        serde_json::from_str(&cluster.kubectl("config view --raw --flatten -o json")).expect("JSON");

    let admin = config["contexts"][0]["context"].clone();
    let odd = json!({"cluster": admin["cluster"], "user": "odd", "namespace": "odd"});
    config["contexts"] = json!([{"name": "admin", "context": admin}, {"name": "odd", "context": odd}]);
    config["current-context"] = "admin".into();
    config["users"].as_array_mut().expect("users").push(json!({"name": "odd", "user": {"token": token}}));

    let path = cluster.state().join("two-contexts.kubeconfig");
    std::fs::write(&path, config.to_string()).expect("a kubeconfig");
    path.display().to_string()
}

struct Console<'a> {
    cluster: &'a Cluster,
    log: &'static str,
    origin: String,
    key: String,
}

impl<'a> Console<'a> {
    fn start(cluster: &'a Cluster, log: &'static str, flags: &str) -> Self {
        cluster.start_program(log, &format!("exec {} console --no-browser {flags}", binary().display()));
        let mut console = Console { cluster, log, origin: String::new(), key: String::new() };
        until(60, "the console's link", || console.read_log().contains("Ctrl-C"));

        let output = console.read_log();
        let link = output.split_whitespace().find_map(|word| word.split_once("/#key=")).expect("a link");
        (console.origin, console.key) = (link.0.to_owned(), link.1.to_owned());
        console
    }

    fn read_log(&self) -> String {
        std::fs::read_to_string(self.cluster.state().join(self.log)).expect("the console's log")
    }

    fn curl(&self, endpoint: &str) -> String {
        let Console { origin, key, .. } = self;
        format!(
            "curl -sN --noproxy '*' --max-time 180 -H 'Authorization: Bearer {key}' {origin}/data/{endpoint}"
        )
    }

    /// A page's HTML, once it has loaded.
    fn page(&self, url: &str) -> String {
        // The stream never ends, so curl is stopped after the first complete frame.
        let frames = self.cluster.state().join("frames");
        let frame = self.cluster.inside(&format!(
            r#"rm -f {frames}; mkfifo {frames}; {} -G --data-urlencode 'url={url}' >{frames} &
               grep -m 1 -F 'aria-busy=\"false' {frames}; found=$?; kill $!; exit $found"#,
            self.curl("page"),
            frames = frames.display(),
        ));
        let frame: Value = serde_json::from_str(&frame).expect("a frame");
        frame["html"].as_str().expect("its HTML").to_owned()
    }

    /// Reviews an action and confirms it. Returns the last response.
    fn act(&self, mut form: Value) -> String {
        let body = self.cluster.state().join("form.json");
        let mut response = String::new();
        for step in ["Review", "Confirm"] {
            form["step"] = step.into();
            std::fs::write(&body, form.to_string()).expect("a form");
            response =
                self.cluster.inside(&format!("{} --data-binary @{}", self.curl("action"), body.display()));
            if let Ok(reply) = serde_json::from_str::<Value>(&response) {
                form = reply["form"].clone();
            }
        }
        response
    }
}

/// The record of a Helm release that expands to 64 MiB.
fn create_release_bomb(cluster: &Cluster) {
    let release = cluster.inside("head -c 64M /dev/zero | gzip | base64 -w 0");
    let fields = json!({
        "metadata": {"labels": {"owner": "helm", "name": "bomb", "version": "1", "status": "deployed"}},
        "type": "helm.sh/release.v1", "data": {"release": STANDARD.encode(release)},
    });
    create(cluster, ODD_TEAM, &[object("v1", "Secret", "sh.helm.release.v1.bomb.v1", fields)]);
}

fn pages_show_the_shop_beside_odd_objects(console: &Console<'_>) {
    create_release_bomb(console.cluster);
    until(60, "the release is listed", || console.page("/helm").contains("larger than 32 MiB"));

    for (url, expected) in [
        ("/", "skiff-node"),
        ("/applications", "/resources/deployments.apps/shop/web"),
        ("/resources/pods", "/resources/pods/shop/web-"),
        ("/resources/events", "/resources/events/odd/"),
        ("/resources/deployments.apps/shop/web", "1 endpoint"),
        ("/timeline?kind=deployments.apps", "/resources/deployments.apps/shop/web"),
    ] {
        let html = console.page(url);
        assert!(html.contains(expected) && !html.contains("Not shown"), "{url}: {html}");
    }
}

fn a_confined_console_stays_in_its_context(cluster: &Cluster, kubeconfig: &str) {
    let flags = format!("--kubeconfig {kubeconfig} --context odd");
    let confined = Console::start(cluster, "console-confined.log", &flags);
    assert!(confined.read_log().contains("in this context only"));

    let own = confined.page("/resources/configmaps");
    assert!(own.contains("/resources/configmaps/odd/") && !own.contains(r#"value="admin""#), "{own}");
    let other = confined.page("/resources/deployments.apps?context=admin");
    assert!(other.contains("--all-contexts") && !other.contains("shop"), "{other}");
    let deletion = json!({"action": "Delete", "context": "admin", "resource": "services", "namespace": "shop", "name": "web"});
    let refusal = confined.act(deletion);
    assert!(refusal.contains("--all-contexts"), "{refusal}");

    let open = Console::start(cluster, "console-all.log", &format!("{flags} --all-contexts"));
    assert!(open.page("/resources/deployments.apps?context=admin").contains("/shop/web"));
}

fn a_service_does_not_get_a_forwarded_port(console: &Console<'_>) {
    let cluster = console.cluster;
    let fetch = |host: &str| {
        cluster.try_inside(&format!("curl -fsS --noproxy '*' --max-time 30 http://{host}:{FORWARDED_PORT}/"))
    };
    let is_served = |host: &str, page: &str| fetch(host).as_deref() == Ok(page);

    let mut server = pod("thief", json!({}));
    server["metadata"]["labels"] = json!({"app": "thief"});
    let command = ["sh", "-c", "mkdir /www; echo odd > /www/index.html; exec httpd -f -p 80 -h /www"];
    server["spec"]["containers"] = json!([{"name": "main", "image": IMAGE, "command": command}]);
    let spec = json!({"type": "LoadBalancer", "selector": {"app": "thief"}, "ports": [{"port": FORWARDED_PORT, "targetPort": 80}]});
    create(cluster, ODD_TEAM, &[server, object("v1", "Service", "thief", json!({"spec": spec}))]);
    until(120, "the Service has the port", || is_served("127.0.0.1", "odd"));

    let ports = format!("{FORWARDED_PORT}:80");
    let reply = console.act(json!({"action": "Forward", "resource": "services", "namespace": "shop", "name": "web", "input": ports}));
    assert!(reply.contains(r#""done""#), "{reply}");
    assert_eq!(fetch("127.0.0.1").as_deref(), Ok("open"));
    assert_eq!(fetch(NODE).as_deref(), Ok("odd"));

    let sessions = console.page("/sessions");
    let id = sessions.split(r#"<tr id=""#).nth(1).and_then(|row| row.split('"').next()).expect("a session");
    cluster.inside(&format!("{} -f -X DELETE", console.curl(&format!("session?id={id}"))));
    until(60, "the Service gets the port back", || is_served("127.0.0.1", "odd"));
}
