"""The images of the generated pods: a static busybox, with different users."""

import hashlib
import io
import json
import os
import shutil
import tarfile
from pathlib import Path

SANDBOX_IMAGE = "images.test/pause:1"
ROOT_IMAGE = "images.test/root:1"
NUMERIC_USER_IMAGE = "images.test/numeric-user:1"
NAMED_USER_IMAGE = "images.test/named-user:1"
#: The CRI proxy plays this registry. Each of its images is `ROOT_IMAGE` once it has been pulled.
REGISTRY = "registry.test"

IMAGE_CONFIGS: dict[str, dict[str, object]] = {
    SANDBOX_IMAGE: {"Entrypoint": ["/bin/busybox", "sleep", "1000000"]},
    NUMERIC_USER_IMAGE: {"User": "1000"},
    NAMED_USER_IMAGE: {"User": "web"},
    ROOT_IMAGE: {},
}
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def _archive(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def build_archive() -> bytes:
    """All images, in the format of `docker save`."""
    busybox = shutil.which("busybox")
    if busybox is None:
        raise FileNotFoundError("busybox is not installed; run scripts/setup --tests")
    layer = _archive({
        "bin/busybox": Path(busybox).read_bytes(),
        "etc/passwd": b"root:x:0:0::/:/bin/sh\nweb:x:33:33::/:/bin/sh\n",
        "etc/group": b"root:x:0:\nweb:x:33:\n",
    })
    files = {"layer.tar": layer}
    manifest = []
    for index, (name, config) in enumerate(IMAGE_CONFIGS.items()):
        files[f"{index}.json"] = json.dumps({
            "architecture": ARCHITECTURES[os.uname().machine],
            "os": "linux",
            "config": {"Env": ["PATH=/bin"], **config},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
        }).encode()
        manifest.append({"Config": f"{index}.json", "RepoTags": [name], "Layers": ["layer.tar"]})
    return _archive({**files, "manifest.json": json.dumps(manifest).encode()})
