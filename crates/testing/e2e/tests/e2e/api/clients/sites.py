"""An operator on the official Python client, and what its users do to it.

A site is a custom resource: how many pods show which text. The operator lists and watches sites, applies a Deployment for each
(server-side), says in the site's status what it sees, and takes the Deployment away before a site may go. It gets keys and looks
for itself, as operators do. Runs until everything is as users want it, or until its time is up.
"""

import queue
import sys
import threading
import time

from kubernetes import client, config, stream, watch
from kubernetes.client.exceptions import ApiException

NAMESPACE = "sites"
SITES = {"group": "web.example.com", "version": "v1", "namespace": NAMESPACE, "plural": "sites"}
DEPLOYMENTS = {"namespace": NAMESPACE, "label_selector": "kind=site"}
FINALIZER = "web.example.com/deployment"
MANAGER = "site-operator"
PATIENCE = 120


def not_found(call, *arguments, **options):
    """The result of a call, or None if there is no such object."""
    try:
        return call(*arguments, **options)
    except ApiException as error:
        if error.status == 404:
            return None
        raise


def sites(verb, part="", **options):
    """What the client can do with custom resources, done with sites."""
    return getattr(client.CustomObjectsApi(), f"{verb}_namespaced_custom_object{part}")(**SITES, **options)


def define():
    """Makes the definition of sites, and waits until there can be some."""
    text, number = {"type": "string", "maxLength": 20}, {"type": "integer", "minimum": 0}
    spec = {"type": "object", "required": ["text"], "properties": {"text": text, "replicas": {**number, "default": 1}}}
    status = {"type": "object", "properties": {"ready": number, "shows": text}}
    schema = {"type": "object", "properties": {"spec": spec, "status": status}}
    version = {"name": "v1", "served": True, "storage": True, "subresources": {"status": {}},
               "schema": {"openAPIV3Schema": schema}}
    name = "sites.web.example.com"
    definitions = client.ApiextensionsV1Api()
    definitions.create_custom_resource_definition({"metadata": {"name": name}, "spec": {
        "group": SITES["group"], "scope": "Namespaced", "names": {"plural": "sites", "kind": "Site"}, "versions": [version]}})
    events = watch.Watch().stream(definitions.list_custom_resource_definition, field_selector=f"metadata.name={name}",
                                  timeout_seconds=PATIENCE)
    for event in events:
        conditions = event["raw_object"].get("status", {}).get("conditions") or []
        if any((one["type"], one["status"]) == ("Established", "True") for one in conditions):
            return
    raise AssertionError("the definition is not established")


class Operator:
    def __init__(self):
        self.apps = client.AppsV1Api()
        self.keys = queue.Queue()
        self.stopping = threading.Event()
        self.failures = []
        self.relists = 0

    def follow(self, list_function, which):
        """Lists, then watches from there; starts over when what it saw is too old."""
        plain = client.ApiClient().sanitize_for_serialization
        version = ""
        while not self.stopping.is_set():
            try:
                if not version:
                    self.relists += 1
                    listed = plain(list_function(**which))
                    for item in listed["items"]:
                        self.keys.put(item["metadata"]["name"])
                    version = listed["metadata"]["resourceVersion"]
                events = watch.Watch().stream(
                    list_function, **which, resource_version=version, allow_watch_bookmarks=True, timeout_seconds=2)
                for event in events:
                    metadata = event["raw_object"]["metadata"]
                    version = metadata["resourceVersion"]
                    if event["type"] != "BOOKMARK":
                        self.keys.put(metadata["name"])
            except ApiException as error:
                if error.status != 410:
                    raise
                version = ""

    def guarded(self, work, *arguments):
        def run():
            try:
                work(*arguments)
            except Exception as error:  # what a thread dies of is the test's failure
                self.failures.append(error)
                self.stopping.set()
        return threading.Thread(target=run, daemon=True)

    def work(self):
        while not self.stopping.is_set():
            try:
                name = self.keys.get(timeout=0.2)
            except queue.Empty:
                continue
            try:
                self.reconcile(name)
            except ApiException as error:
                if error.status != 409:
                    raise
                self.keys.put(name)

    def reconcile(self, name):
        site = not_found(sites, "get", name=name)
        if site is None:
            return
        metadata = site["metadata"]
        finalizers = metadata.get("finalizers", [])
        # What has changed since is looked at again.
        same = {"resourceVersion": metadata["resourceVersion"]}
        if "deletionTimestamp" in metadata:
            if FINALIZER in finalizers:
                not_found(self.apps.delete_namespaced_deployment, name, NAMESPACE, propagation_policy="Foreground")
                if not_found(self.apps.read_namespaced_deployment, name, NAMESPACE) is None:
                    left = [one for one in finalizers if one != FINALIZER]
                    sites("patch", name=name, body={"metadata": {**same, "finalizers": left}})
            return
        if FINALIZER not in finalizers:
            # The patch comes back as an event.
            sites("patch", name=name, body={"metadata": {**same, "finalizers": finalizers + [FINALIZER]}})
            return
        deployment = self.apply(site)
        seen = deployment.status and deployment.status.observed_generation == deployment.metadata.generation
        if not seen:
            return
        status = {"ready": deployment.status.ready_replicas or 0, "shows": site["spec"]["text"]}
        if site.get("status") != status:
            sites("patch", "_status", name=name, body={"metadata": same, "status": status})

    def apply(self, site):
        name, spec = site["metadata"]["name"], site["spec"]
        labels = {"kind": "site", "site": name}
        owner = {"apiVersion": site["apiVersion"], "kind": site["kind"], "name": name, "uid": site["metadata"]["uid"],
                 "controller": True, "blockOwnerDeletion": True}
        container = {
            "name": "site", "image": "skiff.local/busybox:1.35",
            "command": ["sh", "-c", "trap exit TERM; while :; do sleep 1; done"],
            "env": [{"name": "TEXT", "value": spec["text"]}],
        }
        body = {
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": name, "labels": labels, "ownerReferences": [owner]},
            "spec": {
                "replicas": spec["replicas"], "selector": {"matchLabels": {"site": name}},
                "template": {
                    "metadata": {"labels": labels},
                    "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]},
                },
            },
        }
        return self.apps.patch_namespaced_deployment(
            name, NAMESPACE, body, field_manager=MANAGER, force=True, _content_type="application/apply-patch+yaml")

    def start(self):
        threads = [
            self.guarded(self.follow, client.CustomObjectsApi().list_namespaced_custom_object, SITES),
            self.guarded(self.follow, self.apps.list_namespaced_deployment, DEPLOYMENTS),
            self.guarded(self.work),
        ]
        for thread in threads:
            thread.start()
        return threads


def create(name, replicas, text):
    sites("create", body={"apiVersion": "web.example.com/v1", "kind": "Site", "metadata": {"name": name},
                          "spec": {"replicas": replicas, "text": text}})


def wait(operator, what, done):
    end = time.monotonic() + PATIENCE
    while not done():
        if operator.failures:
            raise operator.failures[0]
        assert time.monotonic() < end, f"not within {PATIENCE} s: {what}"
        time.sleep(0.1)


def main():
    config.load_kube_config(sys.argv[1])
    operator = Operator()
    core, apps = client.CoreV1Api(), operator.apps
    core.create_namespace(client.V1Namespace(metadata=client.V1ObjectMeta(name=NAMESPACE)))
    define()
    # One is there before the operator is.
    create("one", 1, "first")
    threads = operator.start()

    def status(name):
        found = not_found(sites, "get", name=name)
        return found and found.get("status")

    for name in ("two", "three"):
        create(name, 2, name)
    wait(operator, "sites are shown", lambda: [status(name) for name in ("one", "two", "three")] == [
        {"ready": 1, "shows": "first"}, {"ready": 2, "shows": "two"}, {"ready": 2, "shows": "three"}])

    # Users change their minds, and somebody meddles with what is the operator's.
    sites("patch", name="two", body={"spec": {"replicas": 1, "text": "second"}})
    apps.patch_namespaced_deployment("one", NAMESPACE, {"spec": {"replicas": 0}})
    sites("delete", name="three")
    wait(operator, "changes are followed", lambda: [status(name) for name in ("one", "two")] == [
        {"ready": 1, "shows": "first"}, {"ready": 1, "shows": "second"}])
    wait(operator, "a site goes with its Deployment", lambda: not_found(sites, "get", name="three") is None)
    assert not_found(apps.read_namespaced_deployment, "three", NAMESPACE) is None
    wait(operator, "pods are those of the sites", lambda: sorted(
        pod.metadata.labels["site"] for pod in core.list_namespaced_pod(NAMESPACE).items
        if not pod.metadata.deletion_timestamp) == ["one", "two"])
    for name in ("one", "two"):
        owners = {entry.manager for entry in apps.read_namespaced_deployment(name, NAMESPACE).metadata.managed_fields}
        assert MANAGER in owners, owners
    wait(operator, "what somebody meddled with is mended",
         lambda: apps.read_namespaced_deployment("one", NAMESPACE).spec.replicas == 1)

    # What a pod of a site is asked, it answers.
    pod = core.list_namespaced_pod(NAMESPACE, label_selector="site=one").items[0].metadata.name
    command = ["sh", "-c", "echo out; echo err >&2; exit 5"]
    # While a stream begins, whatever its client is asked becomes one: the operator's threads need another.
    own = client.CoreV1Api(client.ApiClient())
    shell = stream.stream(own.connect_get_namespaced_pod_exec, pod, NAMESPACE, command=command, stdin=False,
                          stdout=True, stderr=True, tty=False, _preload_content=False)
    shell.run_forever(timeout=30)
    assert (shell.read_stdout(), shell.read_stderr(), shell.returncode) == ("out\n", "err\n", 5), shell.returncode

    sites("delete_collection")
    wait(operator, "all sites go", lambda: not apps.list_namespaced_deployment(NAMESPACE).items and
         not sites("list")["items"])
    operator.stopping.set()
    for thread in threads:
        thread.join(10)
        assert not thread.is_alive(), "a watch does not end"
    assert not operator.failures, operator.failures
    # What went wrong is told in words that the client understands.
    try:
        create("Not_A_Name", 1, "")
        raise AssertionError("a name that is none was taken")
    except ApiException as error:
        assert error.status == 422 and "RFC 1123" in error.body, error
    core.delete_namespace(NAMESPACE)
    print(f"converged after {operator.relists} lists")


main()
