//! Kills the server or a node at each step of a move, a restore and a backup.

use super::{AGENT, DIRECTORY, REPOSITORY, SERVER, network};
use crate::setup::procedures::Host;

pub(super) const SERVER_PROCESS: &str = "kill -9 $(cat /run/unit.pid)";
/// All of Skiff's processes that work on volumes. Containers outlive them.
pub(super) const NODE_PROCESSES: &str = "pkill -9 -f '^[^ ]*skiff agent'; pkill -9 -x restic || true";

/// Starts a command, runs `fault` on `victim` as soon as the PV matches `moment`, and waits until the volume has settled.
fn interrupt(server: &Host<'_>, arguments: &str, moment: &str, victim: &Host<'_>, fault: &str) {
    eprintln!("{arguments}: at {moment}, {fault} on {}", victim.name);
    // The machines share their working directory, so a pipe there is the trigger.
    victim.run(&format!(
        "rm -f trigger fired ended; mkfifo trigger; cat >fault.sh <<'END'\nread -r line <trigger; {fault}; touch fired\nEND
         setsid --fork sh fault.sh >/dev/null 2>&1 </dev/null"
    ));
    server.run(&format!(
        "rm -f watched; setsid --fork sh -c \"skiff kubectl get pv --watch -o json --request-timeout 120s | \
           sed -un -e '1w watched' -e '/{moment}/{{p;q}}' | sed -u q >trigger\" >/dev/null 2>&1 </dev/null"
    ));
    server.wait_for("cat watched", "{");
    server.run(&format!("skiff volume {arguments} -n shop || true"));

    victim.wait_for("ls fired", "fired");
    server.wait_for("skiff kubectl get pv -o jsonpath='{..annotations}' | grep -cE 'operation.\":\\{|Remove|SetAside' | sed s/^/open:/", "open:0");
    server.run("skiff kubectl wait nodes --all --for condition=Ready --timeout 120s");
}

fn node_of_volume(server: &Host<'_>) -> String {
    server.run("skiff kubectl get pv -o jsonpath='{..nodeSelectorTerms..values[0]}'")
}

#[test]
fn an_interruption_at_any_step_leaves_one_writable_copy_with_every_write() {
    let network = network("volume-faults");
    let hosts = [SERVER, AGENT].map(|(name, address)| Host::start(&network, name, address));
    let [server, agent] = &hosts;
    hosts.iter().for_each(|host| host.equip(&["busybox"]));
    server.install_server(REPOSITORY);
    server.start_counter();
    server.run(&format!("cd {DIRECTORY}; head -c 64M /dev/urandom >large; sha256sum large >sum"));
    agent.join(server);
    server.volume("backup db");

    let settled = |written_before: u64| {
        let node = node_of_volume(server);
        let written = server.wait_for_counter(&node);
        assert!(written >= written_before, "{written} of {written_before} writes are left");

        server.wait_for("skiff volume discard db -n shop && echo done", "done");
        for host in &hosts {
            assert_eq!(
                host.directories(),
                if host.name == node { "shop_db" } else { "" },
                "on {}",
                host.name
            );
        }
        server
            .run("skiff kubectl exec -n shop deployment/db -- sh -c 'cd /data && busybox sha256sum -c sum'");
        written
    };

    let faults = [(server, SERVER_PROCESS), (server, NODE_PROCESSES), (agent, NODE_PROCESSES)];
    let mut written = 0;
    for moment in ["action..:..Move", "suspendedAffinity", "isSwitching", "RemoveIfUnchanged"] {
        for (victim, fault) in faults {
            let other = if node_of_volume(server) == server.name { agent.name } else { server.name };
            interrupt(server, &format!("move db --to {other}"), moment, victim, fault);
            written = settled(written);
        }
    }

    if node_of_volume(server) != server.name {
        server.volume("move db --to server-1");
    }
    for (victim, fault) in &faults[..2] {
        interrupt(server, "backup db", "action..:..Backup", victim, fault);
        written = settled(written);
    }

    // A restore takes writes back, so only the backup's are certain.
    for moment in ["action..:..Restore", "suspendedAffinity", "isSwitching"] {
        for (victim, fault) in &faults[..2] {
            interrupt(server, "restore db", moment, victim, fault);
            settled(1);
        }
    }
    server.volume("backup db");
}

#[test]
fn a_cancelled_move_leaves_the_volume_where_it_was() {
    let network = network("volume-cancel");
    let hosts = [SERVER, AGENT].map(|(name, address)| Host::start(&network, name, address));
    let [server, agent] = &hosts;
    hosts.iter().for_each(|host| host.equip(&["busybox"]));
    server.install_server("");
    server.start_counter();
    agent.join(server);

    // The pod takes so long to stop that the move is still waiting for it.
    server.run(
        r#"skiff kubectl patch deployment db -n shop -p '{"spec": {"strategy": {"type": "Recreate", "rollingUpdate": null}, "template": {"spec": {
             "terminationGracePeriodSeconds": 600, "containers": [{"name": "c", "lifecycle": {"preStop": {"exec": {"command":
             ["sh", "-c", "until [ -e /data/go ]; do busybox usleep 100000; done"]}}}}]}}}}'
           skiff kubectl rollout status deployment/db -n shop --timeout 120s
           setsid --fork skiff volume move db -n shop --to agent-1 >move.log 2>&1 </dev/null"#,
    );
    server.wait_for("skiff kubectl get pods -n shop", "Terminating");
    server.wait_for("skiff why -n shop", "move");
    server.assert_refused("backup db", "PVC db has a move in progress");

    // Its successor does not start beside it.
    server.run("setsid --fork skiff volume cancel db -n shop >cancel.log 2>&1 </dev/null");
    server.wait_for("cat move.log", "undoing; waiting for its pods to stop");
    assert_eq!(server.run("skiff kubectl get pods -n shop -o jsonpath={..nodeName}"), "server-1");
    server.run(&format!("touch $(echo {DIRECTORY})/go"));

    server.wait_for("cat cancel.log move.log", "cancelled…error: cancelled");
    server.wait_for_counter("server-1");
    assert_eq!((server.directories().as_str(), agent.directories().as_str()), ("shop_db", ""));
}

#[test]
fn a_half_copied_directory_is_not_backed_up_and_a_restored_one_may_be_empty() {
    let network = network("volume-half-copied");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.install_server(REPOSITORY);
    server.start_idle();
    let list = "skiff kubectl exec -n shop deployment/db -- sh -c 'echo \"<$(ls /data)>\"'";
    server.wait_for(list, "<>");

    // Birth times have whole seconds.
    server.volume("backup db");
    server.run("sleep 1");
    server.volume("restore db");
    server.wait_for(list, "<>");

    // No pod notices this.
    server.run(&format!("echo rows >$(echo {DIRECTORY})/table"));
    server.volume("backup db");
    server.run("skiff kubectl scale -n shop deployment/db --replicas 0; skiff kubectl wait -n shop --for delete pod -l app=db");
    server.run(&format!(
        "sleep 1; path=$(echo {DIRECTORY}); mv $path $path.old; mkdir -p $path/base; rm -r $path.old"
    ));
    server.assert_refused("backup db", "lacks its files");

    server.run("skiff kubectl scale -n shop deployment/db --replicas 1");
    server.wait_for("skiff why deployment/db -n shop", "has no files");
    server.assert_refused("backup db", "lacks its files");
    server.volume("restore db");
    server.wait_for(list, "<table>");
}
