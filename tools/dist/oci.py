"""Writes container images in the OCI image layout, without a container engine or a registry.

An archive also has the `manifest.json` that older releases of `docker load` need. The same input
gives the same bytes.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import shutil
import tarfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

from cfs.fs.node.release import sha256_of

_TYPE = "application/vnd.oci.image."


@dataclass(frozen=True)
class Link:
    """A symbolic link."""

    target: str


@dataclass(frozen=True)
class Directory:
    """A directory. Those that only hold other entries need not be listed."""

    mode: int = 0o755
    owner: int = 0


Entry = Path | bytes | Link | Directory
"""A layer's entry. A path stands for a copy of that file, and bytes for a file with mode 644."""


@dataclass(frozen=True)
class Layer:
    """A layer that `write_layer` has written."""

    directory: Path

    @property
    def blob(self) -> Path:
        return self.directory / "layer"

    def description(self) -> tuple[dict[str, Any], str]:
        """Return the blob's descriptor, and the digest of its uncompressed content."""
        descriptor, diff_id = json.loads((self.directory / "layer.json").read_text())
        return descriptor, diff_id


def files_below(directory: Path, prefix: str) -> Iterator[tuple[str, Entry]]:
    """Yield an entry for each file and link in a tree, with `prefix` in place of its directory."""
    for path in directory.rglob("*"):
        if path.is_symlink():
            yield f"{prefix}/{path.relative_to(directory)}", Link(str(path.readlink()))
        elif path.is_file():
            yield f"{prefix}/{path.relative_to(directory)}", path


def write_layer(
    directory: Path, entries: Mapping[str, Entry], *, compress: bool, keep_times: bool = False
) -> Layer:
    """Write a layer into an empty directory. Its files are dated 1970, unless `keep_times`."""
    named = {PurePosixPath(name.lstrip("/")): entry for name, entry in entries.items()}
    parents = {parent: Directory() for name in named for parent in name.parents[:-1]}
    layer, plain = Layer(directory), directory / "plain"
    with tarfile.open(plain, "w") as archive:
        for name, entry in sorted({**parents, **named}.items()):
            _add(archive, str(name), entry, keep_times=keep_times)
    diff_id = digest = f"sha256:{sha256_of(plain)}"
    if compress:
        with plain.open("rb") as source, gzip.GzipFile(layer.blob, "wb", 6, mtime=0) as sink:
            shutil.copyfileobj(source, sink)
        plain.unlink()
        digest = f"sha256:{sha256_of(layer.blob)}"
    else:
        plain.rename(layer.blob)
    kind = "layer.v1.tar+gzip" if compress else "layer.v1.tar"
    descriptor = {"mediaType": _TYPE + kind, "digest": digest, "size": layer.blob.stat().st_size}
    (directory / "layer.json").write_text(json.dumps([descriptor, diff_id]))
    return layer


def write_archive(
    path: Path,
    name: str,
    architecture: str,
    layers: Sequence[Layer],
    settings: Mapping[str, Any],
    timestamp_s: int = 0,
) -> str:
    """Write an image, and return the digest of its manifest.

    `name` is `REPOSITORY:TAG`, and `settings` is the `config` object of the OCI image
    specification.
    """
    files: dict[str, Entry] = {}

    def add_document(kind: str, **fields: object) -> dict[str, Any]:
        content = json.dumps(fields).encode()
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        descriptor = {"mediaType": _TYPE + kind, "digest": digest, "size": len(content)}
        files[_blob_name(descriptor)] = content
        return descriptor

    descriptors, diff_ids = zip(*(layer.description() for layer in layers), strict=True)
    files |= {_blob_name(d): layer.blob for d, layer in zip(descriptors, layers, strict=True)}
    platform = {"architecture": architecture, "os": "linux"}
    created = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(timestamp_s))
    config = add_document(
        "config.v1+json",
        **platform,
        created=created,
        config=settings,
        rootfs={"type": "layers", "diff_ids": diff_ids},
        history=[{"created": created}] * len(layers),
    )
    kind = "manifest.v1+json"
    manifest = add_document(
        kind, schemaVersion=2, mediaType=_TYPE + kind, config=config, layers=descriptors
    )
    names = {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name}
    index = {
        "schemaVersion": 2,
        "mediaType": f"{_TYPE}index.v1+json",
        "manifests": [manifest | {"platform": platform, "annotations": names}],
    }
    for_docker = {
        "Config": _blob_name(config),
        "RepoTags": [name],
        "Layers": [_blob_name(descriptor) for descriptor in descriptors],
    }
    files["index.json"] = json.dumps(index).encode()
    files["manifest.json"] = json.dumps([for_docker]).encode()
    files["oci-layout"] = b'{"imageLayoutVersion": "1.0.0"}'
    files |= {"blobs": Directory(), "blobs/sha256": Directory()}
    with tarfile.open(path, "w") as archive:
        for member in sorted(files):
            _add(archive, member, files[member])
    return str(manifest["digest"])


def manifest_digest(path: Path) -> str:
    """Return the digest under which a registry knows the image in an archive."""
    with tarfile.open(path) as archive:
        index = archive.extractfile("index.json")
        assert index is not None
        return str(json.load(index)["manifests"][0]["digest"])


def _blob_name(descriptor: Mapping[str, Any]) -> str:
    return f"blobs/{descriptor['digest'].replace(':', '/')}"


def _add(archive: tarfile.TarFile, name: str, entry: Entry, *, keep_times: bool = False) -> None:
    info = tarfile.TarInfo(name)
    match entry:
        case Link(target):
            info.type, info.mode, info.linkname = tarfile.SYMTYPE, 0o777, target
            archive.addfile(info)
        case Directory(mode, owner):
            info.type, info.mode, info.uid, info.gid = tarfile.DIRTYPE, mode, owner, owner
            archive.addfile(info)
        case bytes():
            info.size = len(entry)
            archive.addfile(info, io.BytesIO(entry))
        case Path():
            status = entry.stat()
            info.size, info.mode = status.st_size, 0o755 if status.st_mode & 0o100 else 0o644
            info.mtime = int(status.st_mtime) if keep_times else 0
            with entry.open("rb") as content:
                archive.addfile(info, content)
