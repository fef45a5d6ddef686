"""Writes image archives for the tests and the benchmark of `skiff images push`.

usage: image_push.py FILE docker|oci NAME,ARCHITECTURE,LAYER,…  …

A layer is `busybox`, the one of out/images/busybox.tar; `SEED:KILOBYTES` of random bytes; or a word, which becomes /version.
`docker` is the format of `docker save` with plain layers. `oci` has layers in gzip.
"""

import gzip
import hashlib
import io
import json
import random
import sys
import tarfile

OCI = "application/vnd.oci.image"


def pack(files: dict[str, bytes]) -> bytes:
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return output.getvalue()


def read_member(archive: tarfile.TarFile, name: str) -> bytes:
    member = archive.extractfile(name)
    assert member, name
    return member.read()


def blob_path(blob_digest: str) -> str:
    return "blobs/" + blob_digest.replace(":", "/")


def build_layer(description: str) -> bytes:
    if description == "busybox":
        with tarfile.open("out/images/busybox.tar") as archive:
            listed = json.loads(read_member(archive, "index.json"))["manifests"][0]
            manifest = json.loads(read_member(archive, blob_path(listed["digest"])))
            layer = read_member(archive, blob_path(manifest["layers"][0]["digest"]))
            return gzip.decompress(layer) if layer.startswith(b"\x1f\x8b") else layer
    if ":" in description:
        seed, kilobytes = description.split(":")
        return pack({seed: random.Random(seed).randbytes(int(float(kilobytes) * 1000))})
    return pack({"version": description.encode()})


def digest(content: bytes) -> str:
    return "sha256:" + hashlib.sha256(content).hexdigest()


def main() -> None:
    path, form, *images = sys.argv[1:]
    files: dict[str, bytes] = {}

    def add(media_type: str, content: bytes) -> dict[str, object]:
        files[blob_path(digest(content))] = content
        return {"mediaType": f"{OCI}.{media_type}", "digest": digest(content), "size": len(content)}

    listed: list[dict[str, object]] = []
    for image in images:
        name, architecture, *descriptions = image.split(",")
        layers = [build_layer(description) for description in descriptions]
        platform = {"os": "linux", "architecture": architecture}
        rootfs = {"type": "layers", "diff_ids": [digest(layer) for layer in layers]}
        config = json.dumps({**platform, "config": {"Env": ["PATH=/bin:/usr/bin"]}, "rootfs": rootfs}).encode()

        if form == "docker":
            paths = [digest(content)[7:] for content in [config, *layers]]
            files.update(zip(paths, [config, *layers], strict=True))
            listed.append({"Config": paths[0], "RepoTags": [name] if name else [], "Layers": paths[1:]})
        else:
            blobs = [add("layer.v1.tar+gzip", gzip.compress(layer, 1, mtime=0)) for layer in layers]
            manifest = {"schemaVersion": 2, "config": add("config.v1+json", config), "layers": blobs}
            entry = add("manifest.v1+json", json.dumps(manifest).encode())
            listed.append({**entry, "platform": platform, "annotations": {"io.containerd.image.name": name}})

    if form == "docker":
        files["manifest.json"] = json.dumps(listed).encode()
    else:
        files["oci-layout"] = b'{"imageLayoutVersion":"1.0.0"}'
        files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": listed}).encode()
    with open(path, "wb") as output:
        output.write(pack(files))


main()
