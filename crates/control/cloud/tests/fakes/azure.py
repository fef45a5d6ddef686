"""A fake Azure Resource Manager, with Entra ID and the instance metadata service.

A write is visible at once, and its resource is busy until the operation ends.
"""

import copy
import json
import re
from typing import ClassVar

from fake import PAGE_SIZE, Fake, Refused, merge, run

GROUP = "/subscriptions/sub/resourceGroups/Shop"
NETWORK = f"{GROUP}/providers/Microsoft.Network"
COMPUTE = f"{GROUP}/providers/Microsoft.Compute"
AUDIENCE = "https://management.azure.com/"
# The lists of a resource whose entries are resources too.
PARTS = ["routes", "securityRules", "backendAddressPools", "frontendIPConfigurations", "probes", "loadBalancingRules"]


def require(condition, code, status=400):
    if not condition:
        raise Refused(status, code, "The request is invalid.")


def kind_of(path):
    return path.split("/")[-2]


def unique(values):
    return len(values) == len(set(values))


class Azure(Fake):
    IGNORE_CASE = True
    REFUSALS: ClassVar = {
        "Credentials": (401, "InvalidAuthenticationToken", "The access token is invalid."),
        "Permission": (403, "AuthorizationFailed", "The client does not have authorization to perform the action."),
        "Quota": (409, "OperationNotAllowed", "The operation results in exceeding approved quota."),
    }

    def __init__(self, *arguments):
        super().__init__(*arguments)
        # Resources by their ID in lower case, and the results of operations by name.
        self.items, self.results = {}, {}
        for name in ["nodes", "other"]:
            self.store(f"{NETWORK}/virtualNetworks/vnet/subnets/{name}", {})
        ssh = {"access": "Allow", "direction": "Inbound", "protocol": "Tcp", "priority": 500, "destinationPortRange": "22"}
        self.store(
            f"{NETWORK}/networkSecurityGroups/nsg", {"properties": {"securityRules": [{"name": "ssh", "properties": ssh}]}}
        )
        default = {"name": "default", "properties": {"addressPrefix": "0.0.0.0/0", "nextHopType": "Internet"}}
        self.store(f"{NETWORK}/routeTables/table", {"properties": {"routes": [default]}})

    def error(self, _status, code, message):
        error = {"code": code, "message": message}
        self.checker.body("error", error, "compute.ApiError")
        return {"error": error}

    def identify(self, request):
        """Serves the instance metadata service and the token endpoint."""
        if request.path.startswith("/metadata/"):
            if request.headers.get("metadata") != "true" or "api-version" not in request.query:
                return 400, {}, {"error": "invalid_request", "error_description": "Required metadata header not specified"}
            if request.path == "/metadata/instance/compute":
                return 200, {}, {"subscriptionId": "sub", "resourceGroupName": "Shop", "location": "westeurope"}
            assert (request.path, request.query["resource"]) == ("/metadata/identity/oauth2/token", AUDIENCE)
            assigned = "".join(f" {key}={request.query[key]}" for key in ["client_id", "msi_res_id"] if key in request.query)
            return 200, {}, {"access_token": self.issue(f"managed{assigned}"), "expires_in": "3600"}
        if request.path != "/tenant/oauth2/v2.0/token":
            return None
        form = request.body
        assert (form["grant_type"], form["client_id"], form["scope"]) == ("client_credentials", "app", f"{AUDIENCE}.default")
        if form.get("client_assertion_type") == "urn:ietf:params:oauth:client-assertion-type:jwt-bearer":
            grant = f"federated {form['client_assertion']}"
        elif form["client_secret"] == "s3cret&=+":
            grant = "secret"
        else:
            return 401, {}, {"error": "invalid_client", "error_description": "AADSTS7000215: Invalid client secret provided."}
        return 200, {}, {"access_token": self.issue(grant), "token_type": "Bearer", "expires_in": 3600}

    def handle(self, request):
        if kind_of(request.path) in ("operations", "operationResults"):
            return self.poll(request.path)
        # The next page's link is opaque, and in no description.
        start = int(request.query.pop("$skiptoken", 0))
        if request.method == "GET":
            return self.checked(request, lambda request: (200, {}, self.read(request, start)))
        return self.checked(request, self.write)

    def poll(self, path):
        name = path.rsplit("/", 1)[1]
        self.end_operations(lambda running, _: running == name)
        result = self.results[name]
        if kind_of(path) == "operations":
            self.checker.body("operation", result, "network.AzureAsyncOperationResult")
            return 200, {}, result
        return (200, {}, None) if result["status"] == "Succeeded" else (409, {}, {"error": result["error"]})

    def find(self, path):
        """The resource or part with this ID, or None."""
        parent, kind, name = path.rsplit("/", 2)
        if kind not in PARTS:
            return self.items.get(path.lower())
        return next((part for part in self.existing(parent)["properties"].get(kind, []) if part["name"] == name), None)

    def existing(self, path):
        if not (item := self.find(path)):
            raise Refused(404, "ResourceNotFound", f"The Resource '{path}' was not found.")
        return item

    def read(self, request, start):
        if not request.path.startswith("/subscriptions/sub/"):
            raise Refused(404, "SubscriptionNotFound", "The subscription could not be found.")
        parent, kind = request.path.rsplit("/", 1)
        if request.path.count("/") % 2 == 0:
            return self.view(self.existing(request.path), request)
        if kind in PARTS:
            items = self.existing(parent)["properties"].get(kind, [])
        else:
            # A scale set lists the interfaces of all its VMs.
            pattern = re.compile(f"{re.escape(parent)}(/virtualMachines/\\d+)?/{kind}/[^/]+", re.IGNORECASE)
            require(self.items.get(parent.lower(), {}).get("properties", {}).get("orchestrationMode") != "Flexible", "BadRequest")
            items = [item for path, item in self.items.items() if pattern.fullmatch(path)]
        page = {"value": [self.view(item, request) for item in items[start : start + PAGE_SIZE]]}
        if start + PAGE_SIZE < len(items):
            query = f"api-version={request.query['api-version']}&%24skiptoken={start + PAGE_SIZE}"
            page["nextLink"] = f"{self.link_host}{request.path}?{query}"
        return page

    def view(self, item, request):
        item = copy.deepcopy(item)
        if request.query.get("$expand") != "instanceView":
            item["properties"].pop("instanceView", None)
        return item

    def write(self, request):
        path, kind, current = request.path, kind_of(request.path), self.find(request.path)
        top_path = path.rsplit("/", 2)[0] if kind in PARTS else path
        top = self.find(top_path)
        require(not top or top["properties"]["provisioningState"] in ("Succeeded", "Failed"), "AnotherOperationInProgress", 409)
        require(request.headers.get("if-match") in (None, top and top.get("etag")), "PreconditionFailed", 412)
        require(not (current and "if-none-match" in request.headers), "PreconditionFailed", 412)
        if request.method == "DELETE" and not current:
            return 204, {}, None
        if kind in PARTS:
            effect = self.write_part(top, kind, path.rsplit("/", 1)[1], request.body)
        elif request.method == "DELETE":
            effect = self.delete(current)
        elif kind == "virtualMachines":
            effect = self.set_data_disks(self.existing(path), request.body["properties"]["storageProfile"]["dataDisks"])
        else:
            effect = self.put(request, current)
        self.store(top_path, {"properties": {"provisioningState": "Updating"}})

        def end(failure):
            self.store(top_path, {"properties": {"provisioningState": "Failed" if failure else "Succeeded"}})
            error = {"status": "Failed", "error": {"code": failure[1], "message": failure[2]}} if failure else {}
            self.results[name] = {"status": "Succeeded"} | error
            if effect and not failure:
                effect()

        name = self.begin_operation(end)
        link = f"{self.link_host}/subscriptions/sub/providers/Microsoft.Network/locations/westeurope"
        if request.method == "DELETE" and kind == "disks":
            return 202, {"location": f"{link}/operationResults/{name}?api-version=1"}, None
        headers = {"azure-asyncoperation": f"{link}/operations/{name}?api-version=1"}
        return (202, headers, None) if request.method == "DELETE" else (200, headers, self.view(self.find(path), request))

    def write_part(self, parent, kind, name, body):
        parts = [part for part in parent["properties"].get(kind, []) if part["name"] != name]
        parts += [body | {"name": name}] if body else []
        for field, code in [("priority", "SecurityRuleConflict"), ("addressPrefix", "RouteConflict")]:
            require(unique([part["properties"][field] for part in parts if field in part["properties"]]), code)
        parent["properties"][kind] = parts

    def delete(self, item):
        is_used = any(f'"{item["id"]}"' in json.dumps(other) for other in self.items.values() if other is not item)
        require(not is_used, "PublicIPAddressCannotBeDeleted")
        require("managedBy" not in item, "OperationNotAllowed", 409)
        return lambda: self.items.pop(item["id"].lower())

    def put(self, request, current):
        body, kind = request.body, kind_of(request.path)
        if request.method == "PATCH":
            require(body["properties"]["diskSizeGB"] >= self.existing(request.path)["properties"]["diskSizeGB"], "BadRequest")
        else:
            require(body.get("location") == "westeurope", "LocationRequired")
            if kind == "loadBalancers":
                self.complete_load_balancer(request.path, body["properties"], current["properties"] if current else {})
            elif kind == "publicIPAddresses":
                body["properties"].setdefault("ipAddress", f"203.0.113.{next(self.numbers) % 256}")
            else:
                require(not ("zones" in body and body["sku"]["name"].endswith("ZRS")), "BadRequest")
            self.items.pop(request.path.lower(), None)
        self.store(request.path, body)

    def complete_load_balancer(self, path, new, old):
        def previous(kind, part, field):
            return next((one["properties"].get(field) for one in old.get(kind, []) if one["name"] == part["name"]), None)

        ids = [f"{path}/{kind}/{part['name']}" for kind in PARTS for part in new.get(kind, [])]
        rules = [rule["properties"] for rule in new.get("loadBalancingRules", [])]
        references = [rule[field]["id"] for rule in rules for field in ["frontendIPConfiguration", "backendAddressPool", "probe"]]
        require(unique(ids) and set(references) <= set(ids), "InvalidResourceReference")
        fixed = [(rule["backendPort"], rule["protocol"]) for rule in rules if not rule["enableFloatingIP"]]
        require(unique(fixed), "RulesUseSameBackendPortProtocolAndPool")
        frontends = new.get("frontendIPConfigurations", [])
        require(len({"subnet" in one["properties"] for one in frontends}) < 2, "LoadBalancerCannotBePublicAndInternal")
        for frontend in frontends:
            properties = frontend["properties"]
            require(self.find((properties.get("subnet") or properties["publicIPAddress"])["id"]), "InvalidResourceReference")
            if "subnet" in properties:
                require(
                    previous("frontendIPConfigurations", frontend, "subnet") in (None, properties["subnet"]), "SubnetCannotChange"
                )
                address = previous("frontendIPConfigurations", frontend, "privateIPAddress")
                properties.setdefault("privateIPAddress", address or f"10.0.{next(self.numbers) % 256}.9")
        for pool in new.get("backendAddressPools", []):
            # Only the pool's own resource sets its addresses.
            addresses = previous("backendAddressPools", pool, "loadBalancerBackendAddresses")
            pool.setdefault("properties", {})["loadBalancerBackendAddresses"] = addresses or []

    def set_data_disks(self, machine, entries):
        require(unique([entry["lun"] for entry in entries]), "InvalidParameter")
        storage = machine["properties"]["storageProfile"]
        for disk in [self.existing(entry["managedDisk"]["id"]) for entry in entries]:
            require(disk.get("managedBy", machine["id"]) == machine["id"], "OperationNotAllowed", 409)
            require(disk.get("zones") == machine.get("zones") or disk["sku"]["name"].endswith("ZRS"), "BadRequest")
        before, storage["dataDisks"] = storage["dataDisks"], entries

        def finish():
            storage["dataDisks"] = [entry for entry in entries if not entry.get("toBeDetached")]
            for listed, user in [(before, None), (storage["dataDisks"], machine["id"])]:
                for entry in listed:
                    self.store(entry["managedDisk"]["id"], {"managedBy": user})

        return finish

    # The rest is called by tests.

    def store(self, path, patch):
        """Creates or changes a resource."""
        new = {"id": path, "name": path.rsplit("/", 1)[1], "properties": {"provisioningState": "Succeeded"}}
        item = self.items.setdefault(path.lower(), new)
        merge(item, patch)
        if "Microsoft.Network" in path or kind_of(path) == "virtualMachines":
            item["etag"] = f'W/"{next(self.numbers)}"'
        for kind in PARTS:
            for part in item["properties"].get(kind, []):
                part.update(id=f"{path}/{kind}/{part['name']}", etag=item["etag"])
                part.setdefault("properties", {})["provisioningState"] = item["properties"]["provisioningState"]

    def add_instance(self, zone="1", in_scale_set=False):
        number = next(self.numbers) % 256
        name, machine = f"node-{number}", {"location": "westeurope"} | ({"zones": [zone]} if zone else {})
        # Azure does not keep the case of a resource group's name.
        path, interface = f"{COMPUTE}/virtualMachines/{name}".replace("Shop", "SHOP"), f"{NETWORK}/networkInterfaces/{name}"
        configuration = {
            "privateIPAddress": f"10.1.0.{number}",
            "subnet": {"id": f"{NETWORK}/virtualNetworks/vnet/subnets/nodes"},
        }
        if in_scale_set:
            for set_name, mode in [("pool", "Uniform"), ("flexible", "Flexible")]:
                scale_set = {"location": "westeurope", "properties": {"orchestrationMode": mode}}
                self.store(f"{COMPUTE}/virtualMachineScaleSets/{set_name}", scale_set)
            path = f"{COMPUTE}/virtualMachineScaleSets/pool/virtualMachines/{number}"
            interface = f"{path}/networkInterfaces/nic"
            machine |= {"name": f"pool_{number}", "instanceId": str(number), "sku": {"name": "Standard_D4s_v5"}}
            public = f"{interface}/ipConfigurations/first/publicIPAddresses/public"
        else:
            public = f"{NETWORK}/publicIPAddresses/{name}"
        self.store(public, {"properties": {"ipAddress": f"198.51.100.{number}"}})
        configurations = [{"properties": configuration | {"primary": True, "publicIPAddress": {"id": public}}}]
        properties = {"enableIPForwarding": True, "virtualMachine": {"id": path}, "ipConfigurations": configurations}
        self.store(interface, {"properties": properties})
        machine["properties"] = {
            "hardwareProfile": {"vmSize": "Standard_D2s_v3"},
            "osProfile": {"computerName": name.upper()},
            "networkProfile": {"networkInterfaces": [{"id": interface}]},
            "storageProfile": {"dataDisks": []},
            "instanceView": {"platformFaultDomain": 2, "statuses": [{"code": "PowerState/running"}]},
        }
        self.store(path, machine)
        return name

    def machine(self, name):
        return next(one for one in self.all("virtualMachines") if one["properties"]["osProfile"]["computerName"] == name.upper())

    def stop_instance(self, name):
        self.machine(name)["properties"]["instanceView"]["statuses"] = [{"code": "PowerState/deallocated"}]

    def remove_instance(self, name):
        machine = self.items.pop(self.machine(name)["id"].lower())
        self.items.pop(machine["properties"]["networkProfile"]["networkInterfaces"][0]["id"].lower())

    def add_foreign_volume(self):
        properties = {"creationData": {"createOption": "Empty"}, "diskSizeGB": 10}
        self.store(f"{COMPUTE}/disks/data", {"location": "westeurope", "zones": ["1"], "properties": properties})
        return f"{COMPUTE}/disks/data"

    def all(self, kind):
        self.end_operations()
        parts = [part for item in self.items.values() for part in item["properties"].get(kind, [])] if kind in PARTS else []
        return parts + [item for item in self.items.values() if kind_of(item["id"]) == kind]

    def resources(self):
        return [item["id"] for kind in [*PARTS, "loadBalancers", "publicIPAddresses", "disks"] for item in self.all(kind)]


if __name__ == "__main__":
    run(Azure)
