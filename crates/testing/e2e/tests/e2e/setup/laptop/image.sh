#!/usr/bin/env bash
# A cluster from Skiff's OCI image, which runc runs like `docker run --privileged --network host`.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

mkdir -p /srv/bundle/{layout,layer,upper,work,rootfs,volume}
cd /srv/bundle
tar --extract --file "$repository/out/images/skiff/skiff-image.tar" --directory layout
skopeo inspect --config oci:layout >image.json
layer=$(skopeo inspect --format '{{index .Layers 0}}' oci:layout)
tar --extract --file "layout/blobs/${layer/://}" --directory layer
grep -q '^tokio ' layer/usr/share/doc/skiff/THIRD-PARTY-NOTICES
grep -q '^nftables ' layer/usr/share/doc/packages.txt
ls layer/usr/share/doc/nftables/copyright layer/usr/share/common-licenses/GPL-2
mount -t overlay image -o lowerdir=layer,upperdir=upper,workdir=work rootfs
runc() { command runc --root /srv/bundle/state "$@"; }
runc spec
python3 - "$(setpriv --dump | sed -n 's/^Capability bounding set: //p')" <<'PYTHON'
import json, sys
image = json.load(open("image.json"))["config"]
spec = json.load(open("config.json"))
capabilities = ["CAP_" + name.upper() for name in sys.argv[1].split(",")]
spec["root"]["readonly"] = False
spec["process"].update(
    terminal=False, noNewPrivileges=False, rlimits=[], env=image["Env"] + ["SKIFF_CLUSTER=image"],
    args=image["Entrypoint"] + ["--nodes", "2", "--port", "0.0.0.0:8080:30080"],
    capabilities=dict.fromkeys(["bounding", "effective", "permitted"], capabilities))
for mount in spec["mounts"]:
    mount["options"] = [option for option in mount.get("options", []) if option != "ro"]
spec["mounts"] += [{"destination": path, "source": "volume", "options": ["bind"]} for path in image["Volumes"]]
spec["linux"].update(
    maskedPaths=[], readonlyPaths=[], resources={"devices": [{"allow": True, "access": "rwm"}]},
    cgroupsPath="/skiff-e2e-laptop-image", namespaces=[{"type": kind} for kind in ["pid", "ipc", "uts", "mount", "cgroup"]])
json.dump(spec, open("config.json", "w"))
PYTHON

trap 'cat output; runc delete --force skiff' EXIT
runc run --detach skiff >>output 2>&1
eventually grep -q "is ready" output
runc exec skiff skiff cluster load-image - </srv/ann/out/images/nginx.tar
runc exec skiff skiff cluster kubeconfig | user tee kubeconfig >/dev/null
kubectl --kubeconfig kubeconfig apply -f examples/web.yaml
eventually says "Hello from Skiff" fetch localhost:8080

# As `docker restart` does.
runc kill skiff TERM
eventually says stopped runc state skiff
runc delete skiff
runc run --detach skiff >>output 2>&1
eventually says "Hello from Skiff" fetch localhost:8080
