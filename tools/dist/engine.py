"""Adds the native engine to a bundle with the licences of its crates, and packs its wheel.

For this machine, the engine is the one that `make setup` has installed in the running environment.
For another architecture it is cross-compiled. It changes with CFS, so it is not part of the cached
runtime.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import shutil
import sys
import time
import zipfile
from importlib import metadata
from pathlib import Path
from typing import Any

from tools.dist import cache, elf, runtime, sysroot, wheels
from tools.dist.architecture import Architecture
from tools.shell import TOP, BuildError, run

CRATE_LIST = "crates.tsv"
"""A bundle's file with a line for each crate in the engine: name, version and licence."""
_STANDARD_LIBRARY = "libstd-rust-web-dev"
_NOTICE = re.compile(r"licen[cs]e|copying|copyright|notice", re.IGNORECASE)


def copy_to(bundle: Path, architecture: Architecture) -> bytes:
    """Copy the engine into a bundle, and return its shared object for the bundle's digest."""
    try:
        distribution = metadata.distribution("cfs-engine")
    except metadata.PackageNotFoundError:
        raise BuildError("the native engine is not installed; run 'make setup'") from None
    packages = bundle / runtime.PACKAGES
    wheels.copy(distribution, packages)
    [library] = packages.glob("cfs_engine/*.so")
    if not architecture.is_native:
        library.write_bytes(cross_compile(architecture))
    elf.check(library.parent, architecture)
    [information] = packages.glob("cfs_engine-*.dist-info")
    # Both name the build directory, and maturin's list also has crates that are not linked in.
    (information / "direct_url.json").unlink(missing_ok=True)
    shutil.rmtree(information / "sboms", ignore_errors=True)
    runtime.compile_modules(bundle, f"{runtime.PACKAGES}/cfs_engine")
    lines = []
    for crate in _linked_crates(architecture):
        lines.append(f"{crate['name']}\t{crate['version']}\t{crate['license'] or ''}\n")
        notices = bundle / "licenses" / f"rust-{crate['name']}-{crate['version']}"
        notices.write_bytes(_notices(crate))
    (bundle / CRATE_LIST).write_text("".join(lines))
    return library.read_bytes()


def cross_compile(architecture: Architecture) -> bytes:
    """Return the engine's shared object for another architecture. Cargo's files stay cached."""
    # Only the standard library of exactly the compiler's version links.
    version = run("dpkg-query", "--show", "--showformat=${Version}", _STANDARD_LIBRARY)
    try:
        system = sysroot.unpack(architecture, f"{_STANDARD_LIBRARY}={version}", dependencies=False)
    except BuildError as error:
        raise BuildError(f"{error}update the compiler with 'apt-get install rustc-web'") from None
    with cache.locked(f"engine-{architecture.name}") as directory:
        run(
            "sh",
            TOP / "engine/build.sh",
            "cross",
            sys.prefix,
            architecture.machine,
            system.root / "usr",
            CARGO_TARGET_DIR=str(directory),
        )
        return (directory / _rust_target(architecture) / "release/libcfs_engine.so").read_bytes()


def build_wheel(
    bundle: Path, architecture: Architecture, version: str, timestamp_s: int, directory: Path
) -> Path:
    """Pack a bundle's engine into a wheel, and return its path.

    The wheel has the version of the release, because pip skips one whose version is installed.
    Its tag names the oldest glibc that has all the symbols it needs.
    """
    packages = bundle / runtime.PACKAGES
    files = {
        str(path.relative_to(packages)): path.read_bytes()
        for path in sorted(packages.glob("cfs_engine/*"))
        if path.is_file()
    }
    [library] = (content for name, content in files.items() if name.endswith(".so"))
    glibc = max(map(int, re.findall(rb"\0GLIBC_2\.(\d+)", library)))
    tag = f"cp311-abi3-manylinux_2_{glibc}_{architecture.machine}"
    information = f"cfs_engine-{version}.dist-info"
    [described] = packages.glob("cfs_engine-*.dist-info/METADATA")
    texts = {
        "METADATA": re.sub(r"(?m)^Version: .*$", f"Version: {version}", described.read_text()),
        "WHEEL": f"Wheel-Version: 1.0\nGenerator: cfs\nRoot-Is-Purelib: false\nTag: {tag}\n",
    }
    files |= {f"{information}/{name}": text.encode() for name, text in texts.items()}
    for path in (TOP / "LICENSE", *sorted(bundle.glob("licenses/rust-*"))):
        files[f"{information}/licenses/{path.name}"] = path.read_bytes()
    record = [f"{name},sha256={_digest(data)},{len(data)}\n" for name, data in files.items()]
    files[f"{information}/RECORD"] = "".join([*record, f"{information}/RECORD,,\n"]).encode()
    wheel = directory / f"cfs_engine-{version}-{tag}.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name, time.gmtime(timestamp_s)[:6])
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return wheel


def _digest(content: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")


def _rust_target(architecture: Architecture) -> str:
    return f"{architecture.machine}-unknown-linux-gnu"


def _linked_crates(architecture: Architecture) -> list[dict[str, Any]]:
    """Return cargo's description of each crate that is compiled into the engine."""
    command = ("sh", TOP / "engine/build.sh", "crates", sys.prefix, _rust_target(architecture))
    description, *tree = run(*command).splitlines()
    linked = {tuple(line.split()[:2]) for line in tree}
    return [
        crate
        for crate in json.loads(description)["packages"]
        if crate["source"] and (crate["name"], f"v{crate['version']}") in linked
    ]


def _notices(crate: dict[str, Any]) -> bytes:
    """Return a crate's licence files, including those of the C code that it contains."""
    top = Path(crate["manifest_path"]).parent
    authors = ", ".join(crate["authors"]) or "its authors"
    parts = [f"{crate['name']} by {authors}: {crate['license']}\n".encode()]
    for path in sorted(top.rglob("*")):
        if _NOTICE.match(path.name) and path.is_file():
            parts += [f"\n--- {path.relative_to(top)}\n\n".encode(), path.read_bytes()]
    return b"".join(parts)
