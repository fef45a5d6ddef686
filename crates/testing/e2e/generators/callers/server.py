"""One API server: creating a world in it, sending generated requests, and finding and undoing what they wrote."""

import json
import re
from functools import partial
from urllib.parse import quote

from control_loops.api import MERGE_PATCH, ApiError, wait_until
from differential.client import JSON
from differential.documents import Json

from . import identities, kinds, manifests
from .bodies import APPLY_PATCH
from .connections import Exchange, Pool, Response
from .kinds import Key, Kind
from .request import Request
from .world import NAMESPACES, World

PLACEHOLDER = re.compile(r"@\((token|revision|uid|continue) ?([^)]*)\)")
NOT_BUILT_IN = "labelSelector=!kubernetes.io/bootstrapping"
WRITTEN_NAMESPACES = ["", "kube-node-lease", *NAMESPACES]
BOOKKEEPING = ("resourceVersion", "managedFields", "generation")


def changed_fields(before: Json, after: Json, depth: int = 2) -> list[str]:
    """Paths such as `.spec.replicas`."""
    if before == after:
        return []
    if depth == 0 or not isinstance(before, dict) or not isinstance(after, dict):
        return [""]
    fields = sorted((before.keys() | after.keys()).difference(BOOKKEEPING))
    return [f".{field}{rest}" for field in fields for rest in changed_fields(before.get(field), after.get(field), depth - 1)]


class Server:
    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._account_token = ""
        self._revisions: dict[str, str] = {}
        self._stored: dict[Kind, dict[Key, Json]] = {kind: {} for kind in kinds.STORED_KINDS}

    def administer(self, method: str, path: str, body: Json = None) -> Response:
        headers = [*identities.ADMIN.headers(), ("Content-Type", MERGE_PATCH if method == "PATCH" else JSON)]
        content = "" if body is None else self._fill(json.dumps(body))
        return Exchange(self._pool, method, path, headers, content.encode()).finish()

    def require(self, method: str, path: str, body: Json = None, tolerated: int | None = None) -> Json:
        response = self.administer(method, path, body)
        if not response.ok and response.code != tolerated:
            raise ApiError(f"{method} {path} failed with {response.code}: {response.content!r}")
        return json.loads(response.content)

    def exists(self, key: Key) -> bool:
        return self.administer("GET", key.path).ok

    def list_objects(self, kind: Kind, query: str = "") -> dict[Key, Json]:
        items = self.require("GET", f"{Key(kind).path}?{query}")["items"] or []
        type_meta = {"apiVersion": kind.api_version, "kind": kind.name}
        return {Key(kind, item["metadata"].get("namespace", ""), item["metadata"]["name"]): item | type_meta for item in items}

    def ensure(self, key: Key, content: Json = None) -> None:
        self.require("POST", key.collection.path, manifests.merge(content, {"metadata": {"name": key.name}}), tolerated=409)

    def prepare(self) -> None:
        """Creates what all worlds share."""
        for kind in kinds.CUSTOM_KINDS:
            self.require("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", manifests.crd(kind), tolerated=409)
        for namespace in ("kube-system", "kube-node-lease", identities.ACCOUNT_NAMESPACE):
            self.ensure(Key(kinds.NAMESPACE, "", namespace))

        account = Key(kinds.ACCOUNT, identities.ACCOUNT_NAMESPACE, identities.ACCOUNT_NAME)
        self.ensure(account)
        issued = self.require("POST", f"{account.path}/token", {"spec": {"expirationSeconds": 86_400}})
        self._account_token = issued["status"]["token"]

        token = {"token-id": identities.BOOTSTRAP_ID, "token-secret": identities.BOOTSTRAP_SECRET}
        secret = {"type": "bootstrap.kubernetes.io/token", "stringData": token | {"usage-bootstrap-authentication": "true"}}
        self.ensure(Key(kinds.SECRET, "kube-system", f"bootstrap-token-{identities.BOOTSTRAP_ID}"), secret)
        for kind in kinds.CUSTOM_KINDS:
            wait_until(f"{kind.name} is served", partial(self.exists, Key(kind)))

    def find_refused_characters(self) -> str:
        """Those that the name of a role cannot have. Worlds do without them, so that the rest of the run can go on."""
        path = f"{Key(kinds.CLUSTER_ROLE).path}?dryRun=All"
        refused = ""
        for character in kinds.PATH_SEGMENT:
            if not self.administer("POST", path, {"metadata": {"name": f"a{character}"}}).ok:
                refused += character
        return refused

    def populate(self, world: World) -> None:
        # Without controllers a namespace cannot be deleted, so it may be left from the last world.
        for key in world.keys_of(kinds.NAMESPACE):
            self.ensure(key)
            self.require("PATCH", key.path, world.objects[key])
        self._stored[kinds.NAMESPACE] = self._snapshot(kinds.NAMESPACE)

        self._revisions["before"] = self._revision()
        for key, manifest in world.objects.items():
            if key.kind is not kinds.NAMESPACE:
                self._create(key, manifest)
        self._revisions["after"] = self._revision()

    def clear(self, world: World) -> None:
        for key in reversed(world.objects):
            if key.kind is not kinds.NAMESPACE:
                self._delete(key)

    def _revision(self) -> str:
        """The store's revision, from a list that is empty and therefore cheap."""
        return str(self.require("GET", "/api/v1/podtemplates")["metadata"]["resourceVersion"])

    def has_new_revision(self) -> bool:
        """Whether anything was written since the last call."""
        last = self._revisions.get("last")
        self._revisions["last"] = self._revision()
        return self._revisions["last"] != last

    def _create(self, key: Key, manifest: Json) -> None:
        self._stored[key.kind][key] = self.require("POST", key.collection.path, manifest)

    def _delete(self, key: Key) -> None:
        path = f"{key.path}?gracePeriodSeconds=0&propagationPolicy=Background"
        remains = self.require("DELETE", path, tolerated=404)
        if remains.get("metadata", {}).get("finalizers"):
            self.require("PATCH", key.path, {"metadata": {"finalizers": None}}, tolerated=404)
        self._stored[key.kind].pop(key, None)

    def _snapshot(self, kind: Kind) -> dict[Key, Json]:
        return {key: item for key, item in self.list_objects(kind, NOT_BUILT_IN).items() if key.namespace in WRITTEN_NAMESPACES}

    def undo_writes(self, world: World, kind: Kind) -> set[str]:
        """Restores the world's objects of this kind, and describes what had happened to them."""
        before, after = dict(self._stored[kind]), self._snapshot(kind)
        effects = set()
        for key in before.keys() | after.keys():
            if key not in after:
                effects.add(f"deleted {key.path}")
            elif key not in before:
                effects.add(f"created {re.sub('generated-.*', 'generated-', key.path)}")
            elif before[key]["metadata"]["resourceVersion"] != after[key]["metadata"]["resourceVersion"]:
                effects.update(f"changed {key.path} {field}" for field in changed_fields(before[key], after[key]))
            else:
                continue

            if key in after:
                self._delete(key)
            if key in world.objects:
                self._create(key, world.objects[key])
        return effects

    def _fill(self, text: str) -> str:
        return PLACEHOLDER.sub(lambda found: self._value_of(found[1], found[2]), text)

    def _value_of(self, placeholder: str, argument: str) -> str:
        if placeholder == "token":
            return self._account_token
        if placeholder == "revision":
            return self._revisions[argument]
        if placeholder == "continue":
            return quote(self.require("GET", f"{argument}?limit=1")["metadata"].get("continue", ""), safe="")

        candidates = self._stored[kinds.POD] | self._stored[kinds.NODE]
        return next((item["metadata"]["uid"] for key, item in candidates.items() if key.path == argument), "absent")

    def render(self, request: Request, watch_seconds: int = 1) -> tuple[str, str]:
        """The URL and the body."""
        query = [option.text for option in request.options]
        if request.may_watch:
            query.append(f"timeoutSeconds={watch_seconds}")
        if request.content_type == APPLY_PATCH:
            query.append("fieldManager=caller&force=true")

        body = self._stored[request.body.kind][request.body] if isinstance(request.body, Key) else request.body
        for edit in request.edits:
            body = manifests.merge(body, edit.patch)

        # Namespaces and the built-in roles could not be restored. The options in a DELETE's body replace those in its query.
        kind = request.target.kind if isinstance(request.target, Key) else None
        if kind is kinds.NAMESPACE and not request.is_read:
            query.insert(0, "dryRun=All")
            body = None if request.method == "DELETE" else body
        if kind in kinds.RBAC_KINDS and request.method == "DELETE":
            query.insert(0, NOT_BUILT_IN)

        url = f"{request.path}?{self._fill('&'.join(query))}".removesuffix("?")
        return url, "" if body is None else self._fill(json.dumps(body))

    def send(self, request: Request, watch_seconds: int = 1) -> Exchange:
        url, body = self.render(request, watch_seconds)
        headers = [(name, self._fill(value)) for name, value in request.caller.headers()]
        headers += [("Accept", request.accept), ("Content-Type", request.content_type)]
        return Exchange(self._pool, request.method, url, headers, body.encode())

    def describe(self, request: Request) -> str:
        url, body = self.render(request)
        caller = request.caller
        impersonation = f" as {caller.impersonates}" if caller.impersonates else ""
        content = f", {request.content_type} {body[:600]}" if body else ""
        return f"{request.method} {url} by {caller.user.name}{impersonation}, Accept: {request.accept}{content}"


def send_reads(servers: list[Server], requests: list[Request]) -> list[tuple[Request, list[Response]]]:
    """Sends each request to each server. Watches go first, and time out while the others are served."""
    started = []
    for request in sorted(requests, key=lambda request: not request.may_watch):
        exchanges = [server.send(request) for server in servers]
        for exchange in exchanges:
            if request.may_watch:
                exchange.await_start()
            else:
                exchange.finish()
        started.append((request, exchanges))
    return [(request, [exchange.finish() for exchange in exchanges]) for request, exchanges in started]
