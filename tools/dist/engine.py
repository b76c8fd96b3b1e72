"""Adds the native engine to a bundle, with the list and the licences of its crates.

The engine is the one that `make setup` has installed in the running environment; nothing is
compiled here. It changes with CFS, so it is not part of the cached runtime.
"""

from __future__ import annotations

import json
import re
import shutil
from importlib import metadata
from pathlib import Path
from typing import Any

from tools.dist import runtime
from tools.shell import TOP, BuildError, run

CRATE_LIST = "crates.tsv"
"""A bundle's file with a line for each crate in the engine: name, version and licence."""
_NOTICE = re.compile(r"licen[cs]e|copying|copyright|notice", re.IGNORECASE)


def copy_to(bundle: Path) -> bytes:
    """Copy the engine into a bundle, and return its shared object for the bundle's digest."""
    try:
        distribution = metadata.distribution("cfs-engine")
    except metadata.PackageNotFoundError:
        raise BuildError("the native engine is not installed; run 'make setup'") from None
    packages = bundle / runtime.PACKAGES
    runtime.add_distribution(packages, distribution)
    [information] = packages.glob("cfs_engine-*.dist-info")
    # Both name the build directory, and maturin's list also has crates that are not linked in.
    (information / "direct_url.json").unlink(missing_ok=True)
    shutil.rmtree(information / "sboms", ignore_errors=True)
    runtime.compile_modules(bundle, f"{runtime.PACKAGES}/cfs_engine")
    lines = []
    for crate in _linked_crates():
        lines.append(f"{crate['name']}\t{crate['version']}\t{crate['license'] or ''}\n")
        notices = bundle / "licenses" / f"rust-{crate['name']}-{crate['version']}"
        notices.write_bytes(_notices(crate))
    (bundle / CRATE_LIST).write_text("".join(lines))
    [library] = packages.glob("cfs_engine/*.so")
    return library.read_bytes()


def _linked_crates() -> list[dict[str, Any]]:
    """Return cargo's description of each crate that is compiled into the engine."""
    description, *tree = run("sh", TOP / "engine/build.sh", "crates").splitlines()
    linked = {tuple(line.split()[:2]) for line in tree}
    return [
        crate for crate in json.loads(description)["packages"]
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
