//! Follows the manual's procedures on several machines.
//!
//! The first line of an `sh` block is a comment that names the machines to run it on, and may say to repeat it. A `text` block after
//! it is its output. `console` blocks are not run. The machines share a working directory, which stands in for copying files.

use super::tutorial::{assert_shows, shows};
use crate::harness::machine::{Cluster, Form, binary, repository, until};
use crate::harness::neighbour::Neighbour;
use crate::harness::waiting;

const BOOT: &str = "crates/testing/e2e/tests/e2e/setup/procedures/boot.sh";

pub struct Host<'a> {
    network: &'a Cluster,
    pub name: &'a str,
    pub machine: Neighbour<'a>,
}

impl<'a> Host<'a> {
    pub fn start(network: &'a Cluster, name: &'a str, address: &'a str) -> Host<'a> {
        let host = Host { network, name, machine: Neighbour::connect(network, name, address) };
        host.boot_with_empty_disk();
        host
    }

    pub fn boot_with_empty_disk(&self) {
        self.boot("");
    }

    /// Cuts the power, and boots from the same disk. `commands` run before the service starts.
    pub fn reboot(&self, service: &str, commands: &str) {
        self.run("cd /etc; tar -cf /var/lib/etc.tar skiff* systemd/system");
        self.machine.switch_off();
        self.boot(
            &self.network.inside(&format!("ls -dt {}/disk.* | head -n 1", self.machine.data().display())),
        );

        // The machine's network namespace has outlasted it.
        self.run(&format!(
            "nft flush ruleset
             for link in $(ip -br link | cut -d' ' -f1 | grep '^skiff'); do ip link delete $link; done
             tar -C /etc -xf /var/lib/etc.tar; {commands}; systemctl start {service}"
        ));
    }

    fn boot(&self, disk: &str) {
        let state = self.network.state().display();
        self.machine.switch_on(&format!(
            "sh {BOOT} {state} {} {disk} >>{state}/boot.log 2>&1;",
            self.machine.cgroup()
        ));
        until(60, "the machine has booted", || std::fs::remove_file(format!("{state}/booted")).is_ok());
    }

    pub fn add_binary(&self) {
        self.run(&format!("ln -s {} /usr/local/bin/skiff", binary().display()));
    }

    pub fn try_run(&self, commands: &str) -> Result<String, String> {
        let state = self.network.state().display();
        let script = format!(
            "exec 2>&1; set -e; cd {state}; unset KUBECONFIG; export HOME={} PATH=/usr/local/bin:$PATH\n{commands}",
            self.machine.data().display()
        );
        std::fs::write(format!("{state}/step.sh"), script).expect("a script");
        self.machine.try_inside(&format!("bash {state}/step.sh"))
    }

    pub fn run(&self, commands: &str) -> String {
        self.try_run(commands).unwrap_or_else(|error| panic!("{}: {commands}\n{error}", self.name))
    }

    /// Repeats commands until they print the text, which may be an error. Returns all that they printed.
    pub fn wait_for(&self, commands: &str, expected: &str) -> String {
        let mut last = String::new();
        waiting::poll(180, || {
            let (Ok(output) | Err(output)) = self.try_run(commands);
            last = output;
            shows(&last, expected)
        });
        assert_shows(&last, expected);
        last
    }
}

struct Step {
    commands: String,
    expected: String,
}

fn read_steps(page: &str, heading: &str) -> Vec<Step> {
    let text = std::fs::read_to_string(repository().join(page)).expect(page);
    // The manual's 192.0.2.1 is 172.30.0.11 here. The blocks are indented, as items of a list.
    let text = text.replace("192.0.2.", "172.30.0.1").replace("\n   ", "\n");
    let section = text.split("\n## ").find(|section| section.lines().next() == Some(heading)).expect(heading);

    let mut steps = Vec::new();
    for block in section.split("```").skip(1).step_by(2) {
        if let Some(commands) = block.strip_prefix("sh\n") {
            steps.push(Step { commands: commands.to_owned(), expected: String::new() });
        } else if let Some(expected) = block.strip_prefix("text\n") {
            steps.last_mut().expect("commands before their output").expected.push_str(expected);
        }
    }
    assert!(steps.iter().any(|step| !step.expected.is_empty()), "{page} shows no output under {heading}");
    steps
}

pub fn follow(hosts: &[Host<'_>], page: &str, heading: &str) {
    for Step { commands, expected } in read_steps(page, heading) {
        let comment = commands.lines().next().unwrap_or_default();
        let named = Vec::from_iter(hosts.iter().filter(|host| comment.contains(host.name)));
        assert!(
            comment.starts_with("# On ") && !named.is_empty(),
            "{page} names no machine for:\n{commands}"
        );

        for host in named {
            eprintln!("{}: {commands}", host.name);
            if comment.contains("repeat") {
                host.wait_for(&commands, &expected);
            } else {
                assert_shows(&host.run(&commands), &expected);
            }
        }
    }
}

#[test]
fn a_server_is_installed_without_a_network_and_people_get_access() {
    let network = Cluster::machine("procedures-access", Form::Server);
    network.prepare();
    let hosts = [("server-1", "172.30.0.11"), ("laptop", "172.30.0.20")]
        .map(|(name, address)| Host::start(&network, name, address));

    // What the user has downloaded. `package.rs` runs the same script on real packages.
    hosts[1].run(&format!(
        "release=skiff-0.0.0-linux-$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
         mkdir -p $release/bin; ln -s {binary} $release/bin/skiff
         tar -ch $release | gzip --fast >$release.tar.gz; sha256sum $release.tar.gz >SHA256SUMS
         cp {repository}/install.sh .; cp {repository}/out/images/busybox.tar images.tar",
        binary = binary().display(),
        repository = repository().display()
    ));

    follow(&hosts, "docs/setup/air-gap.md", "Install");
    follow(&hosts, "docs/setup/remote-access.md", "Steps");
    follow(&hosts, "docs/security/users.md", "With a client certificate");
    follow(&hosts, "docs/security/users.md", "Taking access away");

    follow(&hosts, "docs/operations/backup.md", "Take a snapshot");
    hosts[0].run("skiff kubectl create configmap later");
    follow(&hosts, "docs/operations/restore.md", "A single server");
    hosts[0].wait_for("skiff kubectl get configmap later", "NotFound");
}

#[test]
fn three_servers_are_restored_and_recover_from_losing_two() {
    let network = Cluster::machine("procedures-recovery", Form::Server);
    network.prepare();
    let hosts = [("server-1", "172.30.0.11"), ("server-2", "172.30.0.12"), ("server-3", "172.30.0.13")]
        .map(|(name, address)| Host::start(&network, name, address));
    let [first, _, third] = &hosts;
    hosts.iter().for_each(Host::add_binary);
    follow(&hosts, "docs/high-availability.md", "Set up three servers");

    // A write may meet an election, and is then repeated.
    first.wait_for("skiff kubectl create secret generic kept --from-literal key=value", "already exists");
    follow(&hosts, "docs/operations/backup.md", "Take a snapshot");
    first.wait_for("skiff kubectl delete secret kept", "NotFound");
    follow(&hosts, "docs/operations/restore.md", "Several servers with managed etcd");
    third.wait_for("skiff kubectl get secret kept -o yaml", "key: dmFsdWU=");

    let revision =
        first.run("skiff kubectl get secret kept -o jsonpath={.metadata.resourceVersion} 2>/dev/null");
    first.run("skiff user add ann -n default --role view >ann.kubeconfig");
    for lost in &hosts[1..] {
        lost.machine.switch_off();
        lost.boot_with_empty_disk();
        lost.add_binary();
    }
    first.wait_for("skiff why", "needs a quorum…skiff etcd reset");
    assert_shows(&first.try_run("skiff etcd reset").expect_err("it runs"), "stop this server first");
    follow(&hosts, "docs/operations/lost-quorum.md", "Steps");
    third.wait_for("skiff kubectl get secret kept -o yaml", "key: dmFsdWU=");

    // The lost members may have removed her.
    third.wait_for("skiff user list", "ann…suspended");

    // A lost member may have been ahead, so a client must list again rather than continue its watch.
    let watch = format!("/api/v1/secrets?watch=true&timeoutSeconds=1&resourceVersion={revision}");
    first.wait_for(&format!("skiff kubectl get --raw '{watch}'"), "too old resource version");
}
