"""Signs in at a real OIDC provider and through webhooks. Needs a network namespace of its own.

    scenario.py SKIFF PKI_DIRECTORY WORK_DIRECTORY

First `skiff kube-apiserver` and the stock server get the same configuration files and must respond alike. Then `skiff server`
gets the OIDC flags through config.yaml, while the provider starts late, rotates its keys and hangs.
"""

import http.client
import http.server
import json
import signal
import ssl
import subprocess
import sys
import threading
import time
import urllib.parse
from pathlib import Path

SKIFF, PKI, WORK = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
PROVIDER, WEBHOOK, STOCK, OURS, SERVER = 9443, 9444, 6443, 7443, 8443
ISSUER = f"https://127.0.0.1:{PROVIDER}"
ALGORITHMS = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384"]
REVIEWS = {"TokenReview": "authentication", "SelfSubjectReview": "authentication"}
ADMIN = "static-admin-secret"
processes = {}
received = []


def start(name, *command):
    with open(WORK / f"{name}.log", "ab") as log:
        processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    return processes[name]


def until(what, done):
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        for name, process in processes.items():
            assert process.poll() in (None, -signal.SIGKILL), (WORK / f"{name}.log").read_text()[-2000:]
        try:
            if done():
                return
        except OSError:
            pass
        time.sleep(0.1)
    raise AssertionError(f"timed out waiting until {what}")


def write(name, content):
    (WORK / "part").write_text(content if isinstance(content, str) else json.dumps(content, indent=1))
    return (WORK / "part").rename(WORK / name)


def send(port, method, path, body=None, headers=None):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(WORK / "data/server/tls/ca.pem" if port == SERVER else PKI / "ca.crt")
    connection = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=90)
    connection.request(method, path, body, headers or {})
    response = connection.getresponse()
    return response.status, response.read().decode(), response.headers


def call(port, token, path, body=None, headers=None):
    """The status code and the decoded body."""
    headers = {"Content-Type": "application/json", **(headers or {})}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    code, text, _ = send(port, "POST" if body else "GET", path, body and json.dumps(body), headers)
    return code, json.loads(text) if text.startswith("{") else {}


def review(port, token, kind, spec=None):
    """The status of a review, or the status code of its failure."""
    version = f"{REVIEWS.get(kind, 'authorization')}.k8s.io/v1"
    body = {"apiVersion": version, "kind": kind, **({"spec": spec} if spec else {})}
    code, response = call(port, token, f"/apis/{version}/{kind.lower()}s", body)
    return response["status"] if code == 201 else code


def whoami(port, token):
    status = review(port, token, "SelfSubjectReview")
    return status if isinstance(status, int) else status["userInfo"]["username"]


def start_provider():
    script = Path(__file__).with_name("provider.mjs")
    arguments = ["out/oidc", PKI / "apiserver.crt", PKI / "apiserver.key", str(PROVIDER)]
    process = start("provider", NODE, script, *arguments)
    until("the provider listens", lambda: send(PROVIDER, "GET", "/jwks")[0] == 200)
    return process


def log_in(name, client="RS256"):
    """Goes through the authorization code flow, as a browser would, and returns the ID token."""
    cookies = {}

    def visit(url, form=None):
        headers = {"Cookie": "; ".join(cookies.values()), "Content-Type": "application/x-www-form-urlencoded"}
        body = form and urllib.parse.urlencode(form)
        code, text, headers = send(PROVIDER, "POST" if form else "GET", url.removeprefix(ISSUER), body, headers)
        assert code in (200, 303), text
        for cookie in headers.get_all("Set-Cookie") or []:
            cookies[cookie.split("=")[0]] = cookie.split(";")[0]
        return headers["Location"] or text

    common = {"client_id": client, "redirect_uri": "https://127.0.0.1:1/callback"}
    url = visit("/auth?" + urllib.parse.urlencode({**common, "response_type": "code", "scope": "openid"}))
    for form in [{"prompt": "login", "login": name, "password": "any"}, {"prompt": "consent"}]:
        url = visit(visit(url, form))
    code = urllib.parse.parse_qs(urllib.parse.urlparse(url).query)["code"][0]
    grant = {**common, "client_secret": "secret", "grant_type": "authorization_code", "code": code}
    return json.loads(visit("/token", grant))["id_token"]


class Webhook(http.server.BaseHTTPRequestHandler):
    """Knows one token, and decides by the namespace."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        spec = request["spec"]
        received.append((request["apiVersion"], spec))
        if request["kind"] == "TokenReview":
            user = {"username": "hooked", "uid": "7", "groups": ["far"], "extra": {"a/b": ["c"]}}
            status = {"authenticated": True, "user": user} if spec["token"] == "webhook-secret" else {}
        else:
            status = {
                "open": {"allowed": True, "reason": "open to all"},
                "closed": {"allowed": False, "denied": True, "reason": "closed to all"},
                "broken": None,
            }.get(spec["resourceAttributes"]["namespace"], {"allowed": False, "reason": "unknown"})
        body = json.dumps({**request, "status": status}).encode()
        self.send_response(404 if status is None else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def start_webhook():
    """Returns its kubeconfig. It requires a client certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(PKI / "apiserver.crt", PKI / "apiserver.key")
    context.load_verify_locations(PKI / "ca.crt")
    context.verify_mode = ssl.CERT_REQUIRED
    server = http.server.ThreadingHTTPServer(("127.0.0.1", WEBHOOK), Webhook)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return write("webhook", (PKI / "kubelet-client.kubeconfig").read_text().replace(":6443", f":{WEBHOOK}/review"))


def authentication(prefix):
    issuer = {"certificateAuthority": (PKI / "ca.crt").read_text(), "audienceMatchPolicy": "MatchAny"}
    mappings = {
        "username": {"expression": f"'{prefix}' + claims.email"},
        "groups": {"claim": "groups", "prefix": ""},
        "uid": {"claim": "sub"},
        "extra": [{"key": "example.com/lifetime", "valueExpression": "string(claims.exp - claims.iat)"}],
    }
    discovery = f"https://localhost:{PROVIDER}/.well-known/openid-configuration"
    jwt = {
        "issuer": {**issuer, "url": ISSUER, "audiences": ALGORITHMS, "discoveryURL": discovery},
        "claimValidationRules": [{"expression": "claims.email_verified == true", "message": "verify it"}],
        "claimMappings": mappings,
        "userValidationRules": [{"expression": "!('system:masters' in user.groups)", "message": "reserved"}],
    }
    return {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AuthenticationConfiguration",
        "jwt": [{**jwt, "issuer": {**issuer, "url": "https://127.0.0.1:1", "audiences": ["down"]}}, jwt],
        "anonymous": {"enabled": True, "conditions": [{"path": "/readyz"}, {"path": "/api"}]},
    }


def start_both(kubeconfig):
    conditions = ["has(request.resourceAttributes)", "request.resourceAttributes.resource == 'configmaps'"]
    webhook = {
        "timeout": "30s",
        "unauthorizedTTL": "1h",
        "subjectAccessReviewVersion": "v1beta1",
        "matchConditionSubjectAccessReviewVersion": "v1",
        "failurePolicy": "Deny",
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": str(kubeconfig)},
        "matchConditions": [{"expression": condition} for condition in conditions],
    }
    authorization = {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AuthorizationConfiguration",
        "authorizers": [{"type": "Webhook", "name": "hook", "webhook": webhook}, {"type": "RBAC", "name": "rbac"}],
    }
    tokens = f'{ADMIN},admin,0,system:masters\nstatic-secret,bo,1,"dev,qa"\n'
    subprocess.run(["openssl", "pkey", "-in", PKI / "sa.key", "-pubout", "-out", WORK / "sa.pub"], check=True)
    flags = f"""--advertise-address=192.0.2.1 --tls-cert-file={PKI}/apiserver.crt
        --tls-private-key-file={PKI}/apiserver.key --client-ca-file={PKI}/ca.crt --service-account-issuer=https://cluster
        --service-account-signing-key-file={PKI}/sa.key --service-account-key-file={WORK}/sa.pub
        --kubelet-client-certificate={PKI}/kubelet-client.crt --kubelet-client-key={PKI}/kubelet-client.key
        --token-auth-file={write("tokens.csv", tokens)} --authentication-token-webhook-config-file={kubeconfig}
        --authentication-config={write("authentication", authentication("oidc:"))}
        --authorization-config={write("authorization", authorization)}""".split()
    started = [
        start("etcd", "etcd", f"--data-dir={WORK}/etcd", "--unsafe-no-fsync"),
        start("stock", "out/upstream/bin/kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", *flags),
        start("ours", SKIFF, "kube-apiserver", f"--data-dir={WORK}/ours", f"--secure-port={OURS}", "-v=6", *flags),
    ]
    for port in (STOCK, OURS):
        until(f"port {port} is ready", lambda port=port: call(port, None, "/readyz")[0] == 200)
    return started


def alike(request, expected):
    """Both servers give the same result, which contains `expected`, and send the same reviews to the webhook."""
    results = []
    for port in (STOCK, OURS):
        received.clear()
        results.append((request(port), list(received)))
    assert results[0] == results[1], f"stock: {results[0]}\nours:  {results[1]}"
    assert expected in json.dumps(results[1]), f"expected {expected}: {results[1]}"


def compare_authentication(tokens):
    def check(token, expected, **spec):
        alike(lambda port: review(port, ADMIN, "TokenReview", {"token": token, **spec}), expected)

    for token in tokens:
        check(token, '"example.com/lifetime": ["3600"]')
    alike(lambda port: review(port, tokens[0], "SelfSubjectReview"), "oidc:ann@example.com")
    check(tokens[0], "invalid bearer token", audiences=["vault"])
    check(tokens[0].rsplit(".", 1)[0] + ".AAAA", "failed to verify id token signature")
    check(log_in("ann", "ES256").replace(".", "..", 1), "invalid bearer token")
    check(log_in("unverified"), "failed: verify it")
    check(log_in("root"), "failed: reserved")
    check(log_in("ann", "other"), "expected audience in")
    check("static-secret", '["dev", "qa", "system:authenticated"]')
    check("webhook-secret", '"username": "hooked"')
    check("unknown-secret", "invalid bearer token")
    alike(lambda port: [call(port, None, path)[0] for path in ("/readyz", "/api", "/livez")], "[200, 403, 401]")


def compare_authorization():
    def listed(port, namespace, query="", **headers):
        path = f"/api/v1/namespaces/{namespace}/configmaps{query}"
        code, body = call(port, ADMIN if headers else "static-secret", path, headers=headers)
        return code, code == 403 and body["message"]

    def grant(port):
        role = {"metadata": {"name": "reader"}, "rules": [{"verbs": ["list"], "apiGroups": [""], "resources": ["*"]}]}
        binding = {"metadata": {"name": "reader"}, "roleRef": {"kind": "ClusterRole", "name": "reader"}}
        binding["subjects"] = [{"kind": "Group", "name": "dev"}]
        for plural, body in [("clusterroles", role), ("clusterrolebindings", binding)]:
            assert call(port, ADMIN, f"/apis/rbac.authorization.k8s.io/v1/{plural}", body)[0] == 201
        until("the binding applies", lambda: call(port, "static-secret", "/api/v1/pods")[0] == 200)

    alike(lambda port: listed(port, "open", "?labelSelector=a%3Db,!c&fieldSelector=metadata.name%3Dd"), "[200,")
    alike(lambda port: listed(port, "default"), 'in the namespace \\"default\\": unknown')
    alike(grant, "null")
    for namespace, expected in [("default", "[200, false], []]"), ("closed", "closed to all"), ("broken", "[500,")]:
        alike(lambda port, namespace=namespace: listed(port, namespace), expected)
    alike(lambda port: listed(port, "closed", **{"Impersonate-User": "cy"}), "closed to all")
    selector = {"requirements": [{"key": "a", "operator": "In", "values": ["b"]}]}
    for namespace, expected in [("open", "open to all"), ("closed", '"denied": true'), ("broken", "evaluationError")]:
        attributes = {"verb": "list", "resource": "configmaps", "namespace": namespace, "fieldSelector": selector}
        spec = {"user": "cy", "resourceAttributes": {**attributes, "labelSelector": selector}}
        alike(lambda port, spec=spec: review(port, ADMIN, "SubjectAccessReview", spec), expected)
    rules = ("static-secret", "SelfSubjectRulesReview", {"namespace": "default"})
    alike(lambda port: review(port, *rules)["evaluationError"], "webhook authorizer does not support")


def reload_files(token):
    write("authentication", "jwt: [")
    log = WORK / "ours.log"
    until("the error is logged", lambda: whoami(OURS, token) and "keeping the old configuration" in log.read_text())
    assert whoami(OURS, token) == "oidc:ann@example.com"
    write("authentication", authentication("new:"))
    write("tokens.csv", f"{ADMIN},admin,0,system:masters\n")
    until("the new prefix applies", lambda: whoami(OURS, token) == "new:ann@example.com")
    until("the static token is revoked", lambda: whoami(OURS, "static-secret") == 401)


def server_with_flags(old_token, provider):
    def kubectl(*arguments):
        command = ["out/bin/kubectl", f"--kubeconfig={WORK}/data/server/cred/admin.kubeconfig", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    provider.send_signal(signal.SIGSTOP)
    flags = [f"oidc-issuer-url={ISSUER}", "oidc-client-id=RS256", f"oidc-ca-file={PKI}/ca.crt"]
    flags += ["oidc-username-claim=email", "oidc-groups-claim=groups", "oidc-groups-prefix=oidc:", "v=6"]
    config = {"kube-apiserver-arg": flags, "disable-agent": True, "https-listen-port": SERVER}
    config |= {"data-dir": f"{WORK}/data", "advertise-address": "192.0.2.1"}
    start("server", SKIFF, "server", f"--config={write('config.yaml', config)}")
    until("the server is ready while the provider hangs", lambda: call(SERVER, None, "/readyz")[0] == 200)
    assert kubectl("create", "clusterrolebinding", "dev", "--clusterrole=cluster-admin", "--group=oidc:dev")
    assert kubectl("create", "serviceaccount", "robot")
    assert whoami(SERVER, kubectl("create", "token", "robot")) == "system:serviceaccount:default:robot"
    provider.send_signal(signal.SIGCONT)
    until("the provider is discovered", lambda: whoami(SERVER, old_token) == "ann@example.com")
    assert call(SERVER, old_token, "/api/v1/secrets")[0] == 200
    assert [whoami(SERVER, log_in(*login)) for login in [("unverified",), ("ann", "ES256")]] == [401, 401]
    provider.kill()
    provider.wait()
    assert whoami(SERVER, old_token) == "ann@example.com", "known keys outlive the provider"
    start_provider()
    new_token = log_in("ann")
    until("the new key is fetched", lambda: whoami(SERVER, new_token) == "ann@example.com")
    assert whoami(SERVER, old_token) == 401, "its key was removed"


def main():
    provider = start_provider()
    servers = start_both(start_webhook())
    tokens = [log_in("ann", algorithm) for algorithm in ALGORITHMS]
    early = log_in("early")
    until("both have discovered the provider", lambda: 401 not in [whoami(port, early) for port in (STOCK, OURS)])
    compare_authentication(tokens)
    compare_authorization()
    reload_files(tokens[0])
    for server in reversed(servers):
        server.kill()
    server_with_flags(tokens[0], provider)
    logs = (WORK / "ours.log").read_text() + (WORK / "server.log").read_text()
    for secret in [ADMIN, "static-secret", "webhook-secret", "unknown-secret", *(token.split(".")[2] for token in tokens)]:
        assert secret not in logs, "a token was logged"
    print("signed in")


NODE = Path("out/bin/node")
WORK.mkdir(exist_ok=True)
try:
    main()
finally:
    for child in processes.values():
        child.kill()
