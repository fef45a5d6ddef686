"""Sends the same requests to the stock API server and to Skiff's, and compares their audit logs.

    audit.py CERTIFICATES STOCK_PORT STOCK_LOG SKIFF_PORT SKIFF_LOG

It also serves an admission webhook, Skiff's audit webhook, and an OTLP collector made of the official Python protos.
"""

import base64
import concurrent.futures
import http.client
import http.server
import json
import pathlib
import ssl
import sys
import threading
import time

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

CERTIFICATES = pathlib.Path(sys.argv[1])
WEBHOOK_PORT, COLLECTOR_PORT = 8443, 14317
CORE = "/api/v1/namespaces/audit"
MAPS = f"{CORE}/configmaps"
ADMISSION = "/apis/admissionregistration.k8s.io/v1"
PROTOBUF = "application/vnd.kubernetes.protobuf"
TRACE_ID, PARENT_ID = "ab" * 16, "cd" * 8
# Their values differ between two servers.
VOLATILE = {"uid", "resourceVersion", "creationTimestamp", "time", "requestReceivedTimestamp", "stageTimestamp"}

delivered, failed_batches, spans, webhook_contexts = [], [], [], []


class Webhooks(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        code, response = 200, {}
        if self.path == "/audit" and not failed_batches:
            failed_batches.append(body)
            code = 500
        elif self.path == "/audit":
            assert (body["kind"], body["apiVersion"]) == ("EventList", "audit.k8s.io/v1")
            delivered.extend(body["items"])
        elif self.path.startswith("/broken"):
            code = 500
        else:
            webhook_contexts.append(self.headers.get("traceparent", ""))
            patch = json.dumps([{"op": "add", "path": "/data/patched", "value": "yes"}]).encode()
            result = {"uid": body["request"]["uid"], "allowed": True, "auditAnnotations": {"seen": "yes"}}
            result |= {"patchType": "JSONPatch", "patch": base64.b64encode(patch).decode()}
            response = {"apiVersion": body["apiVersion"], "kind": body["kind"], "response": result}
        data = json.dumps(response).encode()
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


class Collector(trace_service_pb2_grpc.TraceServiceServicer):
    def Export(self, request, _):
        for resource in request.resource_spans:
            assert attributes(resource.resource)["service.name"] == "apiserver"
            spans.extend(span for scope in resource.scope_spans for span in scope.spans)
        return trace_service_pb2.ExportTraceServiceResponse()


def attributes(holder):
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in holder.attributes}


def until(what, done):
    deadline = time.monotonic() + 60
    while not done():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.05)


class Server:
    def __init__(self, port, log):
        self.port, self.log, self.cases = int(port), pathlib.Path(log), []

    def send(self, method, path, body=None, headers=None, token=None):
        context = ssl.create_default_context(cafile=CERTIFICATES / "ca.crt")
        headers = {"Content-Type": "application/json", "User-Agent": "test"} | (headers or {})
        if token:
            headers["Authorization"] = f"Bearer {token}"
        else:
            context.load_cert_chain(CERTIFICATES / "admin.crt", CERTIFICATES / "admin.key")
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=context, timeout=60)
        connection.request(method, path, json.dumps(body) if isinstance(body, dict | list) else body, headers)
        response = connection.getresponse()
        data = response.read()
        connection.close()
        audit_id = response.headers["Audit-Id"]
        assert audit_id and audit_id == headers.get("Audit-ID", audit_id)
        return response.status, data

    def create(self, path, name, **fields):
        code, data = self.send("POST", path, {"metadata": {"name": name}} | fields)
        assert code == 201, data
        return json.loads(data)

    def case(self, name, method, path, body=None, headers=None, token=None):
        self.cases.append(name)
        return self.send(method, path, body, {"Audit-ID": name} | (headers or {}), token)[1]

    def events(self, name):
        lines = self.log.read_text().split("\n")[:-1]
        return [event for event in map(json.loads, lines) if event["auditID"] == name]


def config_map(name, **labels):
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}, "data": {"a": "b"}}


def configure(server):
    labels = {"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/audit": "restricted"}
    server.create("/api/v1/namespaces", "", metadata={"name": "audit", "labels": labels})
    server.create(f"{CORE}/serviceaccounts", "default", automountServiceAccountToken=False)
    rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/audit"
    server.create(f"{rbac}/roles", "reader", rules=[{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]}])
    subjects = [{"kind": "User", "name": "ann"}]
    server.create(f"{rbac}/rolebindings", "reader", roleRef={"kind": "Role", "name": "reader"}, subjects=subjects)
    rules = [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]}]
    selector = {"matchLabels": {"admit": "yes"}}

    def webhook(name):
        bundle = base64.b64encode((CERTIFICATES / "ca.crt").read_bytes()).decode()
        client = {"url": f"https://127.0.0.1:{WEBHOOK_PORT}/{name}", "caBundle": bundle}
        fixed = {"admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Ignore"}
        return {"name": f"{name}.example.com", "clientConfig": client, "rules": rules, "objectSelector": selector} | fixed

    server.create(f"{ADMISSION}/mutatingwebhookconfigurations", "m", webhooks=[webhook("broken"), webhook("patch")])
    server.create(f"{ADMISSION}/validatingwebhookconfigurations", "v", webhooks=[webhook("broken")])
    policy = {
        "matchConstraints": {"resourceRules": rules, "objectSelector": selector},
        "validations": [{"expression": "false", "message": "never"}],
        "auditAnnotations": [{"key": "name", "valueExpression": "string(object.metadata.name)"}],
    }
    server.create(f"{ADMISSION}/validatingadmissionpolicies", "p", spec=policy)
    binding = {"policyName": "p", "validationActions": ["Audit", "Warn"]}
    server.create(f"{ADMISSION}/validatingadmissionpolicybindings", "b", spec=binding)

    def is_in_force():
        server.send("POST", f"{MAPS}?dryRun=All", config_map("probe", admit="yes"), {"Audit-ID": "probe"})
        keys = {key for event in server.events("probe")[-1:] for key in event.get("annotations", {})}
        return {"p/name", "patch.example.com/seen", "failed-open.validating.webhook.admission.k8s.io/round_0_index_0"} <= keys

    until("the webhooks and the policy apply", is_in_force)


def send_cases(server):
    case, trace = server.case, {"traceparent": f"00-{TRACE_ID}-{PARENT_ID}-01"}
    created = json.loads(case("create", "POST", MAPS, config_map("a")))
    case("conflict", "POST", MAPS, config_map("a"))
    case("get", "GET", f"{MAPS}/a", headers={"X-Forwarded-For": "192.0.2.1, none", "X-Real-Ip": "192.0.2.2"})
    case("missing", "GET", f"{MAPS}/none")
    del created["metadata"]["managedFields"]
    case("update", "PUT", f"{MAPS}/a", created | {"data": {"a": "c"}})
    case("patch", "PATCH", f"{MAPS}/a", '{\n"data": {"d": "e"}}', {"Content-Type": "application/merge-patch+json"})
    encoded = case("get-protobuf", "GET", f"{MAPS}/a", headers={"Accept": PROTOBUF})
    case("update-protobuf", "PUT", f"{MAPS}/a", encoded, {"Accept": PROTOBUF, "Content-Type": PROTOBUF})
    case("list", "GET", f"{MAPS}?fieldSelector=metadata.name%3Da", headers={"Accept": PROTOBUF})
    case("metadata", "GET", f"{MAPS}/a", headers={"Accept": "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"})
    case("watch", "GET", f"{MAPS}?watch=true&timeoutSeconds=1")
    case("impersonated", "GET", f"{MAPS}/a", headers={"Impersonate-User": "ann", "Impersonate-Group": "dev"})
    case("forbidden", "DELETE", f"{MAPS}/a", headers={"Impersonate-User": "ann"})
    case("unauthenticated", "GET", MAPS, token="wrong")
    case("delete", "DELETE", f"{MAPS}/a", {"kind": "DeleteOptions", "apiVersion": "v1", "propagationPolicy": "Background"})
    case("admitted", "POST", MAPS, config_map("b", admit="yes"), trace)
    case("secret", "POST", f"{CORE}/secrets", {"metadata": {"name": "s"}, "stringData": {"a": "b"}})
    case("non-resource", "GET", "/version?a=b")
    pod = {"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}}
    case("pod", "POST", f"{CORE}/pods", pod)
    case("pod-rejected", "POST", f"{CORE}/pods", pod | {"spec": pod["spec"] | {"hostNetwork": True}})
    token = json.loads(case("token", "POST", f"{CORE}/serviceaccounts/default/token", {}))["status"]["token"]
    case("escalation", "GET", MAPS, None, trace | {"Impersonate-User": "root", "Impersonate-Group": "system:masters"}, token)


def normalized(value):
    if isinstance(value, list):
        return [normalized(item) for item in value]
    if isinstance(value, dict):
        kept = {key: item for key, item in value.items() if not key.startswith("apiserver.latency.k8s.io/")}
        return {key: "set" if key in VOLATILE else normalized(item) for key, item in kept.items()}
    return "JTI" if isinstance(value, str) and value.startswith("JTI=") else value


def compare_logs(stock, skiff):
    differences = []
    for name in stock.cases:
        count = {"watch": 3, "unauthenticated": 1}.get(name, 2)
        until(f"{name} is logged", lambda name=name, count=count: all(len(one.events(name)) >= count for one in (stock, skiff)))
        theirs, ours = normalized(stock.events(name)), normalized(skiff.events(name))
        if name == "delete":
            # Stock logs the version of its Go type, and Skiff the one that the client sent.
            theirs[-1]["requestObject"]["apiVersion"] = "v1"
        if name == "escalation":
            for event in ours:
                denied = json.loads(event.pop("annotations")["authentication.skiff.dev/denied-impersonation"])
                assert (denied["username"], denied["groups"]) == ("root", ["system:masters"])
        for expected, found in zip(theirs, ours, strict=True):
            keys = [key for key in expected | found if expected.get(key) != found.get(key)]
            differences += [f"{name}: {key}:\n  stock {expected.get(key)}\n  skiff {found.get(key)}" for key in keys]
    assert not differences, "\n".join(differences)


def check_webhook(skiff):
    logged = [event for name in skiff.cases for event in skiff.events(name)]
    until("the audit webhook has every event", lambda: all(event in delivered for event in logged))
    assert all(event in delivered for event in failed_batches[0]["items"]), "a failed batch is sent again"


def check_traces():
    until("the request's span is exported", lambda: any(span.kind == span.SPAN_KIND_SERVER for span in spans))
    # The rate is 0, and the other request with a trace context came from an unprivileged user.
    (root,) = [span for span in spans if span.kind == span.SPAN_KIND_SERVER]
    assert (root.trace_id.hex(), root.parent_span_id.hex()) == (TRACE_ID, PARENT_ID)
    assert root.name == "POST /api/v1/namespaces/{:namespace}/configmaps"
    assert (attributes(root)["audit-id"], attributes(root)["http.response.status_code"]) == ("admitted", 201)
    children = [span for span in spans if span.parent_span_id == root.span_id]
    assert {"Call mutating webhook", "Call validating webhook", "HTTP POST", "Store commit"} <= {span.name for span in children}
    assert all(root.start_time_unix_nano <= span.start_time_unix_nano <= span.end_time_unix_nano for span in children)
    assert any(f"00-{TRACE_ID}-{span.span_id.hex()}-01" in webhook_contexts for span in children)


def main():
    webhooks = http.server.ThreadingHTTPServer(("127.0.0.1", WEBHOOK_PORT), Webhooks)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATES / "apiserver.crt", CERTIFICATES / "apiserver.key")
    webhooks.socket = context.wrap_socket(webhooks.socket, server_side=True)
    threading.Thread(target=webhooks.serve_forever, daemon=True).start()
    collector = grpc.server(concurrent.futures.ThreadPoolExecutor(1))
    trace_service_pb2_grpc.add_TraceServiceServicer_to_server(Collector(), collector)
    collector.add_insecure_port(f"127.0.0.1:{COLLECTOR_PORT}")
    collector.start()
    stock, skiff = Server(*sys.argv[2:4]), Server(*sys.argv[4:6])
    for server in (stock, skiff):
        configure(server)
        send_cases(server)
    check_webhook(skiff)
    check_traces()
    compare_logs(stock, skiff)
    collector.stop(None)


main()
