"""A fake Compute Engine, with its token endpoints and metadata server. A write takes effect only when its operation ends."""

import base64
import json
import re
import subprocess
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

from fake import PAGE_SIZE, Fake, Refused, merge, run

ROOT = "/compute/v1/"
PROJECT = "projects/shop"
REGION = "europe-west1"
METADATA = {
    "project/project-id": "shop",
    "instance/zone": f"projects/123/zones/{REGION}-b",
    "instance/network-interfaces/0/network": "projects/123/networks/vpc",
}
SCOPE = "https://www.googleapis.com/auth/cloud-platform"


def decode(part):
    return base64.urlsafe_b64decode(part + "==")


def passes(resource, text):
    if not text:
        return True
    if match := re.fullmatch(r'(\w+) eq "(.*)"', text):
        return re.fullmatch(match[2], resource.get(match[1], ""))
    field, value = re.fullmatch(r"(\w+) != (\w+)", text).groups()
    return resource[field] != value


def require(condition, message):
    if not condition:
        raise Refused(400, "invalid", message)


class Gce(Fake):
    IGNORE_CASE = False
    REFUSALS: ClassVar = {
        "Credentials": (401, "authError", "Request had invalid authentication credentials."),
        "Permission": (403, "forbidden", "Required 'compute.resources.create' permission"),
        "Quota": (403, "quotaExceeded", "Quota 'RESOURCES' exceeded. Limit: 8.0"),
    }

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.items, self.endpoints, self.operations, self.key = {}, {}, {}, None
        for project in [PROJECT, "projects/host"]:
            self.store(f"{project}/global/networks/vpc", {})
            for name in ["nodes", "other"]:
                self.store(f"{project}/regions/{REGION}/subnetworks/{name}", {})

    def error(self, status, reason, message):
        return {"error": {"code": status, "message": message, "errors": [{"reason": reason, "message": message}]}}

    def link(self, path):
        return f"{self.link_host}{ROOT}{path}"

    def path(self, link):
        return link.removeprefix(self.link(""))

    def identify(self, request):
        """Serves the metadata server and the token endpoints."""
        token = {"token_type": "Bearer", "expires_in": 3600}
        if request.path.startswith("/computeMetadata/v1/"):
            if request.headers.get("metadata-flavor") != "Google":
                return 403, {}, "Missing Metadata-Flavor:Google header."
            key = request.path.removeprefix("/computeMetadata/v1/")
            if key == "instance/service-accounts/default/token":
                return 200, {}, token | {"access_token": self.issue("metadata")}
            return 200, {}, METADATA[key]
        if request.path == "/token":
            if not self.verify(request):
                return 400, {}, {"error": "invalid_grant", "error_description": "Invalid JWT Signature."}
            return 200, {}, token | {"access_token": self.issue("key")}
        if request.path == "/v1/token":
            # The form has the JSON fields' names in snake case.
            body = {re.sub("_(.)", lambda match: match[1].upper(), key): value for key, value in request.body.items()}
            assert (body["grantType"], body["scope"]) == ("urn:ietf:params:oauth:grant-type:token-exchange", SCOPE)
            token["access_token"] = self.issue(f"federated {body['subjectToken']} for {body['audience']}")
            return self.checked(replace(request, body=body), lambda _: (200, {}, token))
        if request.path.endswith(":generateAccessToken"):
            self.tokens.remove(request.headers["authorization"].removeprefix("Bearer "))
            token = {"accessToken": self.issue("impersonated"), "expireTime": "2200-01-01T00:00:00Z"}
            return self.checked(request, lambda _: (200, {}, token))
        return None

    def verify(self, request):
        signed, signature = request.body["assertion"].rsplit(".", 1)
        header, claims = (json.loads(decode(part)) for part in signed.split("."))
        assert request.body["grant_type"] == "urn:ietf:params:oauth:grant-type:jwt-bearer"
        assert (header["alg"], claims["iss"], claims["scope"]) == ("RS256", "skiff@shop.example", SCOPE)
        assert claims["aud"] == f"http://{request.headers['host']}/token" and 0 < claims["exp"] - claims["iat"] <= 3600
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "key").write_text(self.key)
            Path(directory, "signature").write_bytes(decode(signature))
            command = ["openssl", "dgst", "-sha256", "-prverify", "key", "-signature", "signature"]
            return subprocess.run(command, check=False, cwd=directory, input=signed.encode(), capture_output=True).returncode == 0

    def handle(self, request):
        return self.checked(request, lambda request: (200, {}, self.dispatch(request, request.path.removeprefix(ROOT))))

    def dispatch(self, request, path):
        segments = path.split("/")
        project, (parent, last) = "/".join(segments[:2]), path.rsplit("/", 1)
        self.existing(project, {PROJECT: {}, "projects/host": {}})
        # The number of segments of a collection's path.
        depth = 4 if segments[2] in ("global", "aggregated") else 5
        if request.method == "GET" and len(segments) == depth:
            return self.list(request, path, project)
        if segments[depth - 1] == "operations":
            self.end_operations(lambda name, _: name == last)
            return self.existing(path, self.operations)
        if request.method == "GET":
            return self.existing(path)
        if last == "listNetworkEndpoints":
            self.existing(parent)
            return self.page(request, [{"networkEndpoint": {"instance": name}} for name in self.endpoints[parent]])
        if len(segments) == depth:
            return self.operate(f"{path}/{request.body['name']}", self.insert, request)
        if len(segments) == depth + 1:
            return self.operate(path, {"PATCH": self.patch, "DELETE": self.delete}[request.method], request)
        return self.operate(parent, getattr(self, re.sub("[A-Z]", lambda match: "_" + match[0].lower(), last)), request)

    def existing(self, path, among=None):
        among = self.items if among is None else among
        if path not in among:
            raise Refused(404, "notFound", f"The resource '{path}' was not found")
        return among[path]

    def page(self, request, items):
        start = int(request.query.get("pageToken", "at/0+").removeprefix("at/").removesuffix("+"))
        page = {"items": items[start : start + PAGE_SIZE]} if items else {}
        return page | ({"nextPageToken": f"at/{start + PAGE_SIZE}+"} if start + PAGE_SIZE < len(items) else {})

    def list(self, request, collection, project):
        kind, is_aggregated = collection.rsplit("/", 1)[1], "/aggregated/" in collection
        pattern = re.compile(f"{project}/.*/{kind}/[^/]+" if is_aggregated else f"{collection}/[^/]+")
        source = self.operations if kind == "operations" else self.items
        items = [item for path, item in source.items() if pattern.fullmatch(path) and passes(item, request.query.get("filter"))]
        page = self.page(request, items)
        if is_aggregated:
            scopes = {"zones/us-east1-b": {"warning": {"code": "NO_RESULTS_ON_PAGE"}}}
            for item in page.get("items", []):
                scope = "/".join(self.path(item["selfLink"]).split("/")[2:-2])
                scopes.setdefault(scope, {kind: []})[kind].append(item)
            page["items"] = scopes
        return page

    def operate(self, path, prepare, request):
        """`prepare` validates the request, and returns the function that carries it out."""
        if any(one["targetLink"] == self.link(path) and one["status"] != "DONE" for one in self.operations.values()):
            raise Refused(400, "resourceNotReady", f"The resource '{path}' is not ready")
        effect, operation = prepare(path, request), {"status": "RUNNING", "targetLink": self.link(path)}

        def end(failure):
            operation["status"] = "DONE"
            if failure:
                operation.update(httpErrorStatusCode=failure[0], error={"errors": [{"code": failure[1], "message": failure[2]}]})
            else:
                effect()

        name = self.begin_operation(end)
        own_path = f"{path.rsplit('/', 2)[0]}/operations/{name}"
        operation.update(name=name, selfLink=self.link(own_path))
        self.operations[own_path] = operation
        return operation

    def resolve(self, value):
        """Turns the paths in a request into links, and checks that they exist."""
        if isinstance(value, dict):
            return {key: item if key == "diskEncryptionKey" else self.resolve(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self.resolve(item) for item in value]
        if isinstance(value, str) and value.startswith("projects/"):
            if "/diskTypes/" not in value:
                self.existing(value)
            return self.link(value)
        return value

    def of_kind(self, kind):
        return [item for path, item in self.items.items() if path.split("/")[-2] == kind]

    def insert(self, path, request):
        if path in self.items:
            raise Refused(409, "alreadyExists", f"The resource '{path}' already exists")
        item, kind = self.resolve(request.body), path.split("/")[-2]
        if kind == "addresses":
            is_internal = item["addressType"] == "INTERNAL"
            require(is_internal == ("subnetwork" in item), "only an internal address has a subnetwork")
            require(item.get("address", "10.").startswith("10."), "the address is outside the subnetwork")
            item.setdefault(
                "address", f"10.0.{next(self.numbers) % 256}.9" if is_internal else f"203.0.113.{next(self.numbers) % 256}"
            )
        elif kind == "forwardingRules":
            self.check_forwarding_rule(item)
        elif kind == "firewalls":
            item["sourceRanges"] = item.get("sourceRanges") or ["0.0.0.0/0"]
        elif kind == "networkEndpointGroups":
            self.endpoints[path] = []
        elif kind == "disks":
            item["status"] = "READY"
        return lambda: self.store(path, item)

    def check_forwarding_rule(self, rule):
        service = self.existing(self.path(rule["backendService"]))
        address = next((one for one in self.of_kind("addresses") if one["address"] == rule["IPAddress"]), None)
        require(address, "the address is not reserved")
        require(rule["loadBalancingScheme"] == service["loadBalancingScheme"] == address["addressType"], "the schemes differ")
        require(rule["IPProtocol"] == service["protocol"], "the protocols differ")
        require(rule.get("networkTier", "PREMIUM") == address.get("networkTier", "PREMIUM"), "the tiers differ")
        require(len(rule.keys() & {"ports", "portRange", "allPorts"}) == 1 and len(rule.get("ports", [])) <= 5, "invalid ports")
        if address["addressType"] == "INTERNAL":
            require("portRange" not in rule and rule["subnetwork"] == address["subnetwork"], "invalid for an internal rule")
            is_shared = any(other["IPAddress"] == rule["IPAddress"] for other in self.of_kind("forwardingRules"))
            require(not is_shared or address.get("purpose") == "SHARED_LOADBALANCER_VIP", "the address is in use")

    def patch(self, path, request):
        item, patch = self.existing(path), self.resolve(request.body)
        if patch.get("fingerprint") != item.get("fingerprint"):
            raise Refused(412, "conditionNotMet", "Invalid fingerprint.")
        require(patch.get("loadBalancingScheme") == item.get("loadBalancingScheme"), "the scheme cannot be changed")
        return lambda: self.store(path, patch)

    def delete(self, path, _):
        item = self.existing(path)
        for other in self.items.values():
            refers = (
                f'"{self.link(path)}"' in json.dumps(other) or "address" in item and other.get("IPAddress") == item["address"]
            )
            if refers and other is not item:
                raise Refused(400, "resourceInUseByAnotherResource", f"'{path}' is already being used by '{other['name']}'")
        return lambda: self.items.pop(path)

    def attach_network_endpoints(self, path, request):
        group, names = self.existing(path), [endpoint["instance"] for endpoint in request.body["networkEndpoints"]]
        for name in names:
            interface = self.existing(f"{self.path(group['zone'])}/instances/{name}")["networkInterfaces"][0]
            require(interface["subnetwork"] == group["subnetwork"] and name not in self.endpoints[path], "invalid endpoint")
        return lambda: self.endpoints[path].extend(names)

    def detach_network_endpoints(self, path, request):
        return lambda: [self.endpoints[path].remove(endpoint["instance"]) for endpoint in request.body["networkEndpoints"]]

    def attach_disk(self, path, request):
        instance, disk = self.existing(path), self.existing(request.body["source"])
        require(disk["zone"] == instance["zone"] and not disk.get("users"), "the disk is in another zone, or in use")
        return lambda: (instance["disks"].append(self.resolve(request.body)), disk.update(users=[self.link(path)]))

    def detach_disk(self, path, request):
        disks = self.existing(path)["disks"]
        attached = next(disk for disk in disks if disk["deviceName"] == request.query["deviceName"])
        return lambda: (disks.remove(attached), self.items[self.path(attached["source"])].pop("users"))

    def resize(self, path, request):
        require(int(request.body["sizeGb"]) > int(self.existing(path)["sizeGb"]), "the disk must grow")
        return lambda: self.store(path, request.body)

    # The rest is called by tests.

    def store(self, path, patch):
        """Creates or changes a resource."""
        item = self.items.setdefault(path, {"name": path.rsplit("/", 1)[1], "selfLink": self.link(path)})
        merge(item, patch)
        for key in [key for key, value in item.items() if value == []]:
            del item[key]
        if "/zones/" in path:
            item["zone"] = self.link(path.rsplit("/", 2)[0])
        if "/backendServices/" in path:
            item["fingerprint"] = base64.b64encode(str(next(self.numbers)).encode()).decode()

    def add_instance(self, zone="b", subnetwork="nodes", network_project=PROJECT):
        number = next(self.numbers)
        name, zone = f"node-{number}", f"{PROJECT}/zones/{REGION}-{zone}"
        interface = {
            "network": self.link(f"{network_project}/global/networks/vpc"),
            "subnetwork": self.link(f"{network_project}/regions/{REGION}/subnetworks/{subnetwork}"),
            "networkIP": f"10.1.0.{number % 256}",
            "accessConfigs": [{"natIP": f"198.51.100.{number % 256}"}],
        }
        instance = {
            "status": "RUNNING",
            "canIpForward": True,
            "machineType": self.link(f"{zone}/machineTypes/e2-medium"),
            "networkInterfaces": [interface],
            "disks": [{"deviceName": "boot", "boot": True}],
        }
        self.store(f"{zone}/instances/{name}", instance)
        return name

    def instance_path(self, name):
        return next(path for path in self.items if path.endswith(f"/instances/{name}"))

    def stop_instance(self, name):
        self.store(self.instance_path(name), {"status": "TERMINATED"})

    def remove_instance(self, name):
        link = self.items.pop(self.instance_path(name))["selfLink"]
        for route in self.of_kind("routes"):
            if route.get("nextHopInstance") == link:
                route["warnings"] = [{"code": "NEXT_HOP_INSTANCE_NOT_FOUND"}]

    def add_foreign_volume(self):
        path = f"{PROJECT}/zones/{REGION}-b/disks/data"
        self.store(path, {"sizeGb": "10", "status": "READY"})
        return path

    def new_key(self):
        """Replaces the service account's key."""
        command = ["openssl", "genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"]
        self.key = subprocess.run(command, capture_output=True, check=True, text=True).stdout
        return self.key

    def all(self, kind):
        self.end_operations()
        if kind == "endpoints":
            return sorted(name for path, names in self.endpoints.items() if path in self.items for name in names)
        return self.of_kind(kind)

    def resources(self):
        self.end_operations()
        return [path for path in self.items if "/instances/" not in path]


if __name__ == "__main__":
    run(Gce)
