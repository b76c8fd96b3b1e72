"""Downloads and unpacks Debian packages of any architecture, without installing them.

apt uses this machine's sources and keys, with package lists of its own in the cache. After the
first download a build needs no network, and uses the same versions until `refresh`.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tools.dist import cache
from tools.dist.architecture import Architecture
from tools.shell import BuildError, run

_COLUMNS = r"${Package}\t${Version}\t${Architecture}\t${source:Package}\n"


@dataclass(frozen=True)
class Sysroot:
    """The files of some Debian packages, in one tree whose links are all relative."""

    architecture: Architecture
    directory: Path

    @property
    def root(self) -> Path:
        return self.directory / "root"

    @functools.cached_property
    def owners(self) -> dict[str, str]:
        """The package of each file and link, by its path relative to `root`."""
        return dict(json.loads((self.directory / "owners.json").read_text()))

    def control(self, package: str) -> str:
        """Return a package's control fields."""
        return (self.directory / f"{package}.control").read_text()

    def describe(self, packages: Iterable[str]) -> str:
        """Return a line for each package: name, version, architecture and source package."""
        return "".join((self.directory / f"{p}.tsv").read_text() for p in sorted(packages))

    def copyright(self, package: str) -> Path:
        """Return the file with a package's copyright notices."""
        return self.root / "usr/share/doc" / package / "copyright"


def refresh(architecture: Architecture) -> None:
    """Update the package lists, so that the following builds use the newest versions."""
    with cache.locked(f"apt-{architecture.name}") as state:
        _update(architecture, state)


def unpack(architecture: Architecture, *packages: str, dependencies: bool = True) -> Sysroot:
    """Return the files of packages, each given as `NAME` or `NAME=VERSION`."""
    with cache.locked(f"apt-{architecture.name}") as state:
        if not (state / "chosen").exists():
            _update(architecture, state)
        request = hashlib.sha256(repr((packages, dependencies)).encode()).hexdigest()[:16]
        chosen = state / "chosen" / request
        if not chosen.exists():
            wanted = _closure(architecture, state, packages) if dependencies else packages
            listed = _apt(architecture, state, "download", "--print-uris", *wanted)
            chosen.write_text(json.dumps([wanted, sorted(listed.split()[3::4])]))
        wanted, checksums = json.loads(chosen.read_text())
        build = functools.partial(_download, architecture, state, wanted)
        kind = f"sysroot-{architecture.name}-{packages[0].partition('=')[0]}"
        return Sysroot(architecture, cache.cached(kind, checksums, build))


def _update(architecture: Architecture, state: Path) -> None:
    (state / "lists/partial").mkdir(parents=True, exist_ok=True)
    (state / "status").touch()
    _apt(architecture, state, "update")
    shutil.rmtree(state / "chosen", ignore_errors=True)
    if not any(state.glob("lists/*_Packages*")):  # apt only warns about an unreachable source
        raise BuildError(f"apt found no packages for {architecture.name}; try 'apt-get update'")
    (state / "chosen").mkdir()


def _closure(architecture: Architecture, state: Path, packages: Iterable[str]) -> tuple[str, ...]:
    plan = _apt(architecture, state, "install", "--simulate", "--no-install-recommends", *packages)
    return tuple(sorted(line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")))


def _apt(architecture: Architecture, state: Path, *words: str, cwd: Path | None = None) -> str:
    options = {
        "APT::Architecture": architecture.name,
        "APT::Architectures": architecture.name,
        "APT::Sandbox::User": "root",  # the user _apt cannot enter the cache
        "Acquire::IndexTargets::deb::DEP-11::DefaultEnabled": "false",
        "Acquire::Languages": "none",
        "Dir::Cache": state,
        "Dir::Cache::pkgcache": "pkgcache.bin",
        "Dir::State": state,
        "Dir::State::status": state / "status",
    }
    settings = [f"--option={name}={value}" for name, value in options.items()]
    return run("apt-get", "--quiet", *settings, *words, cwd=cwd or state)


def _download(architecture: Architecture, state: Path, packages: list[str], into: Path) -> None:
    root, owners = into / "root", {}
    with tempfile.TemporaryDirectory(dir=into) as downloads:
        _apt(architecture, state, "download", *packages, cwd=Path(downloads))
        for file in sorted(Path(downloads).iterdir()):
            line = run("dpkg-deb", "--show", "--showformat", _COLUMNS, file)
            package = line.split()[0]
            (into / f"{package}.tsv").write_text(line)
            (into / f"{package}.control").write_text(run("dpkg-deb", "--field", file))
            for name in run("dpkg-deb", "--vextract", file, root).splitlines():
                if not name.endswith("/"):
                    owners[name.removeprefix("./")] = package
    for link in (root / name for name in owners):
        if link.is_symlink() and (target := link.readlink()).is_absolute():
            link.unlink()
            link.symlink_to(os.path.relpath(root / target.relative_to("/"), link.parent))
    (into / "owners.json").write_text(json.dumps(owners))
