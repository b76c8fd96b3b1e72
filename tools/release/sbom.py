"""Writes the CycloneDX 1.6 bill of materials of a release, from the files that it contains.

It lists the Debian packages that files were taken from, the Python distributions, and the libraries
compiled into their wheels. Those come from a wheel's own bill of materials (PEP 770) if it has one,
and from `_EMBEDDED` otherwise; the bundle itself lists the engine's crates. Every shared object is
also listed with its hash, and every image with its digest and the packages of its base layer.
Generic tools report only the Python distributions.
"""

from __future__ import annotations

import json
import platform
import re
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import quote

from packaging.utils import canonicalize_name

from cfs.fs.node.release import sha256_of
from tools.dist import engine, image, oci, runtime
from tools.dist.bundle import Bundle
from tools.shell import BuildError

Component = dict[str, Any]
Probe = Callable[[Bundle], str]
"""A function that finds a library's version in a self-contained CFS installation."""


def describe(version: str, bundles: Sequence[Bundle], directory: Path) -> dict[str, Any]:
    """Return the bill of materials as a JSON document. `directory` has the release's files."""
    product = _library("generic", "cfs", version) | {"type": "application"}
    components: list[Component] = []
    contains: dict[str, set[str]] = defaultdict(set)

    def add(whole: Component, parts: Iterable[Component]) -> None:
        for part in parts:
            components.append(part)
            contains[whole["bom-ref"]].add(part["bom-ref"])

    for bundle in bundles:
        add(product, _debian_packages((bundle.path / runtime.DEBIAN_LIST).read_text()))
        for distribution in sorted((bundle.path / runtime.PACKAGES).glob("*.dist-info")):
            wheel = _wheel(distribution)
            if wheel["name"] != "cfs":
                add(product, [wheel])
                add(wheel, _embedded(bundle, distribution, wheel["name"]))
        container = _image(
            directory / image.file_name(version, bundle.architecture), version, bundle
        )
        components += [container, *_shared_objects(bundle)]
        contains[container["bom-ref"]].add(product["bom-ref"])
        base = image.base_system(bundle.architecture).describe(image.BASE_PACKAGES)
        add(container, _debian_packages(base))
    unique = {part["bom-ref"]: part for part in components}
    builds = [(bundle.path / "BUILD").read_text() for bundle in bundles]
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid5(uuid.NAMESPACE_URL, " ".join([*builds, *unique])).urn,
        "version": 1,
        "metadata": {"component": product},
        "components": list(unique.values()),
        "dependencies": [
            {"ref": whole, "dependsOn": sorted(parts)} for whole, parts in contains.items()
        ],
    }


def _image(path: Path, version: str, bundle: Bundle) -> Component:
    qualifiers = f"?arch={bundle.architecture.name}&tag={version}"
    component = _library("oci", "cfs", oci.manifest_digest(path), qualifiers)
    return component | {"type": "container", "name": path.name, "version": version}


def _library(kind: str, name: str, version: str, qualifiers: str = "") -> Component:
    purl = f"pkg:{kind}/{quote(name)}" + (f"@{quote(version)}" if version else "") + qualifiers
    component = {"type": "library", "bom-ref": purl, "name": name, "purl": purl}
    return component | ({"version": version} if version else {})


def _debian_packages(listed: str) -> Iterator[Component]:
    system = platform.freedesktop_os_release()
    distro = f"{system['ID']}-{system.get('VERSION_ID', 'unstable')}"
    for line in listed.splitlines():
        name, version, architecture, source = line.split("\t")
        qualifiers = f"?arch={architecture}&distro={distro}&upstream={source}"
        yield _library(f"deb/{system['ID']}", name, version, qualifiers)


def _wheel(path: Path) -> Component:
    distribution = metadata.Distribution.at(path)
    name = canonicalize_name(distribution.name)
    component = _library("generic" if name == "cfs-engine" else "pypi", name, distribution.version)
    fields = distribution.metadata
    classifiers = [c for c in fields.get_all("Classifier", []) if c.startswith("License ::")]
    names = [c.split(" :: ")[-1] for c in classifiers] or fields.get_all("License", [])
    if "License-Expression" in fields:
        component["licenses"] = [{"expression": fields["License-Expression"]}]
    elif names:
        component["licenses"] = [{"license": {"name": name.split("\n")[0]}} for name in names]
    return component


def _embedded(bundle: Bundle, distribution: Path, wheel: str) -> Iterator[Component]:
    for path in sorted(distribution.glob("sboms/*.json")):
        for part in json.loads(path.read_text()).get("components", ()):
            component = _library("generic", part["name"], part.get("version", ""))
            component |= {key: part[key] for key in ("purl", "licenses", "hashes") if key in part}
            yield component | {"bom-ref": component["purl"]}
    if wheel == "cfs-engine":
        yield from _crates(bundle.path)
    for name, probe in _EMBEDDED.get(wheel, {}).items():
        yield _library("generic", name, probe(bundle) if probe else "")


def _crates(bundle: Path) -> Iterator[Component]:
    for line in (bundle / engine.CRATE_LIST).read_text().splitlines():
        name, version, licence = line.split("\t")
        licences = [{"expression": licence.replace("/", " OR ")}] if licence else []
        yield _library("cargo", name, version) | {"licenses": licences}
        if name == "zstd-sys":  # its version ends with that of the C library
            yield _library("generic", "zstd", version.partition("+zstd.")[2])


def _shared_objects(bundle: Bundle) -> Iterator[Component]:
    for path in sorted([bundle.path / runtime.INTERPRETER, *bundle.path.rglob("*.so*")]):
        name = str(path.relative_to(bundle.path))
        reference = f"{bundle.architecture.name}/{name}"
        hashes = [{"alg": "SHA-256", "content": sha256_of(path)}]
        yield {"type": "file", "bom-ref": reference, "name": name, "hashes": hashes}


def _reported(module: str, parts: str) -> Probe:
    """Return a function that gets a shipped library's version from a Python module.

    `parts` is an expression for the version's parts, with the module imported as `m`.
    """
    program = f"import {module} as m; print(*{parts}, sep='.')"
    return lambda bundle: bundle.python("-c", program).strip()


def _in_binary(files: str, prefix: bytes) -> Probe:
    """Read the version that follows a prefix in a binary."""

    def probe(bundle: Bundle) -> str:
        for path in (bundle.path / runtime.PACKAGES).glob(files):
            if match := re.search(prefix + rb"(\d+\.\d+\.\d+)", path.read_bytes()):
                return match[1].decode()
        raise BuildError(f"{files} contains no version; update _EMBEDDED in {__file__}")

    return probe


_AWS_PARTS = (
    "aws-c-auth",
    "aws-c-cal",
    "aws-c-common",
    "aws-c-compression",
    "aws-c-event-stream",
    "aws-c-http",
    "aws-c-io",
    "aws-c-mqtt",
    "aws-c-s3",
    "aws-c-sdkutils",
    "aws-checksums",
    "s2n-tls",
)
_EMBEDDED: dict[str, dict[str, Probe | None]] = {
    "awscrt": {"aws-lc": _in_binary("_awscrt*.so", b"AWS-LC "), **dict.fromkeys(_AWS_PARTS)},
    "cffi": {"libffi": None},
    "lmdb": {"liblmdb": _reported("lmdb", "m.version()")},
    "pyeclib": {
        "isa-l": _in_binary("pyeclib.libs/libisal*", b"isa-l-"),
        "liberasurecode": _reported("pyeclib.ec_iface", "[m.LIBERASURECODE_VERSION]"),
    },
    "zstandard": {"zstd": _reported("zstandard", "m.ZSTD_VERSION")},
}
"""The undeclared C libraries inside each wheel, with a function that finds their version.

The function is None if the wheel reveals no version.
"""
