"""Finds the run-time dependencies of CFS at their locked versions, for any architecture.

Those of this machine come from the running environment. For another architecture, pip downloads the
wheels with the locked hashes, and cross-compiles pyfuse3, which publishes none.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import re
import shutil
import sys
import sysconfig
import tomllib
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools.dist import cache, elf, sysroot
from tools.dist.architecture import Architecture
from tools.shell import BuildError, run

PYTHON = f"python{sysconfig.get_python_version()}"
_WITHOUT_WHEELS = "pyfuse3"
_UNUSED_FILES = re.compile(r"^\.\./|/(__pycache__|SelfTest|_tests)/|^zstandard/_cffi|/RECORD$")


def dependencies(source: Path, architecture: Architecture) -> list[metadata.Distribution]:
    """Return the direct and indirect run-time dependencies of a source tree."""
    lock = (source / "requirements.lock").read_text()
    installed = _installed(source, set(lock.split()))
    if architecture.is_native:
        return list(installed.values())
    # A requirement continues, with its hashes, up to the first line without a backslash.
    locked = {text.split()[0]: text for text in re.split(r"(?<!\\)\n", lock) if text.strip()}
    pins = {name: locked[f"{name}=={found.version}"] for name, found in installed.items()}
    compiled = pins.pop(_WITHOUT_WHEELS)
    steps = (
        ("wheels", _download, "\n".join(pins.values())),
        (_WITHOUT_WHEELS, _cross_compile, compiled),
    )
    directories = [
        cache.cached(
            f"{kind}-{architecture.name}",
            [PYTHON, elf.NEWEST["GLIBC"], requirements],
            functools.partial(install, architecture, requirements),
        )
        for kind, install, requirements in steps
    ]
    found = metadata.distributions(path=[str(path / "packages") for path in directories])
    return sorted(found, key=lambda distribution: distribution.name)


def copy(distribution: metadata.Distribution, packages: Path) -> None:
    """Copy an installed Python distribution, checking that its files are unchanged."""
    for file in distribution.files or ():
        if file.suffix == ".pyc" or _UNUSED_FILES.search(str(file)):
            continue
        content = file.read_binary()
        if file.hash is not None:
            digest = base64.urlsafe_b64encode(hashlib.new(file.hash.mode, content).digest())
            if digest.decode().rstrip("=") != file.hash.value:
                raise BuildError(f"{file.locate()} differs from its wheel; run 'make clean setup'")
        (packages / file).parent.mkdir(parents=True, exist_ok=True)
        (packages / file).write_bytes(content)


def _installed(source: Path, locked: set[str]) -> dict[str, metadata.Distribution]:
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    pending = [(line, "") for line in project["dependencies"]]
    found: dict[str, metadata.Distribution] = {}
    visited: set[tuple[str, str]] = set()
    while pending:
        line, extra = pending.pop()
        requirement = Requirement(line)
        if requirement.marker and not requirement.marker.evaluate({"extra": extra}):
            continue
        name = str(canonicalize_name(requirement.name))
        installed = next(iter(metadata.distributions(name=name)), None)
        if installed is None or f"{name}=={installed.version}" not in locked:
            raise BuildError(f"{name} is not installed at a locked version; run 'make lock setup'")
        found[name] = installed
        for wanted in ("", *requirement.extras):
            if (name, wanted) not in visited:
                visited.add((name, wanted))
                pending += [(needed, wanted) for needed in installed.requires or ()]
    return dict(sorted(found.items()))


def _download(architecture: Architecture, requirements: str, into: Path) -> None:
    newest = int(elf.NEWEST["GLIBC"].split(".")[1])
    tags = [*(f"manylinux_2_{minor}" for minor in range(newest, 16, -1)), "manylinux2014"]
    platforms = (f"--platform={tag}_{architecture.machine}" for tag in tags)
    _pip_install(requirements, into, "--only-binary=:all:", *platforms)


def _cross_compile(architecture: Architecture, requirements: str, into: Path) -> None:
    compiler = f"{architecture.triplet}-gcc"
    if not shutil.which(compiler):
        raise BuildError(f"{compiler} is not installed; run 'sh packaging/packages.sh cross'")
    packages = ("libfuse3-dev", "libfuse3-3", f"lib{PYTHON}-dev")
    root = sysroot.unpack(architecture, *packages, dependencies=False).root
    libraries = root / "usr/lib" / architecture.triplet
    (into / "pkg-config").mkdir()
    # Debian's description names private dependencies, which a shared object does not need.
    described = (libraries / "pkgconfig/fuse3.pc").read_text()
    (into / "pkg-config/fuse3.pc").write_text(re.sub(r"(?m)^\w+\.private:.*$", "", described))
    _pip_install(
        requirements,
        into,
        "--no-cache-dir",  # pip would take the result for a wheel of this machine
        CC=compiler,
        CFLAGS=f"-O2 -g0 -DNDEBUG -fno-strict-overflow -idirafter {root}/usr/include",
        LDSHARED=f"{compiler} -shared",
        PKG_CONFIG_LIBDIR=str(into / "pkg-config"),
        PKG_CONFIG_SYSROOT_DIR=str(root),
        SETUPTOOLS_EXT_SUFFIX=sysconfig.get_config_var("EXT_SUFFIX").replace(
            sysconfig.get_config_var("MULTIARCH"), architecture.triplet
        ),
    )


def _pip_install(requirements: str, into: Path, *options: str, **environment: str) -> None:
    (into / "requirements.txt").write_text(requirements)
    pip = (sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile", "--require-hashes")
    run(*pip, *options, "--target=packages", "-r", "requirements.txt", cwd=into, **environment)
