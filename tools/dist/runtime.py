"""Assembles the rarely changing runtime shipped with CFS: Python, dependencies and libraries.

Python and the shared libraries come from this machine's Debian packages. The dependencies come from
the running environment, and must have the locked versions and unchanged files. The result is kept
in `$XDG_CACHE_HOME/cfs/runtime`, under a digest of these inputs, and may be deleted at any time.
"""

from __future__ import annotations

import base64
import fcntl
import hashlib
import os
import re
import shutil
import sys
import sysconfig
import tomllib
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools.shell import BuildError, run

INTERPRETER = "libexec/cfs"
PACKAGES = "lib/packages"
DEBIAN_LIST = "debian.tsv"
CACHED_MAX = 4
_UNUSED_STANDARD_LIBRARY = (
    "__pycache__", "__phello__", "_crypt.*", "_ctypes_test.*", "_curses*", "_dbm.*", "_gdbm.*",
    "_test*", "_tkinter.*", "_xx*", "config-3*", "curses", "distutils", "ensurepip", "idlelib",
    "lib2to3", "nis.*", "pydoc_data", "readline.*", "sitecustomize.py", "test", "tkinter",
    "turtle*", "venv", "xxlimited*",
)
_UNUSED_PACKAGE_FILES = re.compile(
    r"^\.\./|/(__pycache__|SelfTest|_tests)/|^zstandard/_cffi|/RECORD$"
)
_SYSTEM_LIBRARY = re.compile(r"ld-linux|lib(c|dl|gcc_s|m|pthread|resolv|rt|stdc\+\+|util)\.so")
"""Libraries that must match the machine, and that every glibc distribution has."""


def glibc_version() -> str:
    """Return this machine's glibc version, the oldest on which a bundle is known to run."""
    return str(os.confstr("CS_GNU_LIBC_VERSION")).split()[1]


def copy_to(bundle: Path, source: Path) -> str:
    """Copy Python and a source tree's dependencies into a new directory; return their digest."""
    distributions = dependencies(source)
    python = Path(sys.executable).resolve()
    standard_library = Path(sysconfig.get_path("stdlib"))
    if python.parent != Path("/usr/bin"):
        raise BuildError(f"{python} is not Debian's Python; run 'make clean dist' without PYTHON")
    extensions = [
        path for path in (standard_library / "lib-dynload").iterdir()
        if not any(map(path.match, _UNUSED_STANDARD_LIBRARY))
    ]
    extensions += [Path(f.locate()) for d in distributions for f in _files(d) if f.suffix == ".so"]
    libraries = _shared_libraries([python, *extensions])
    debian = _debian_packages([python, standard_library / "argparse.py", *libraries])
    inputs = [Path(__file__).read_text(), debian, *(f"{d.name} {d.version}" for d in distributions)]
    digest = hashlib.sha256("\n".join(inputs).encode()).hexdigest()[:16]

    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "cfs", "runtime")
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (cache / digest).exists():
            partial = cache / "partial"
            shutil.rmtree(partial, ignore_errors=True)
            _add_python(partial, python, standard_library)
            _add_libraries(partial, libraries, debian)
            for distribution in distributions:
                add_distribution(partial / PACKAGES, distribution)
            compile_modules(partial, "lib")
            partial.rename(cache / digest)
        (cache / digest).touch()
        for old in sorted(cache.glob("*/"), key=os.path.getmtime)[:-CACHED_MAX]:
            shutil.rmtree(old)
        run("cp", "-a", "--reflink=auto", cache / digest, bundle)
    return digest


def dependencies(source: Path) -> list[metadata.Distribution]:
    """Return the direct and indirect run-time dependencies of a source tree."""
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    locked = set((source / "requirements.lock").read_text().split())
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
    return [found[name] for name in sorted(found)]


def compile_modules(bundle: Path, directory: str) -> None:
    """Write bytecode that stays valid whatever happens to the files' times."""
    options = ("-q", "--invalidation-mode", "checked-hash")
    run(sys.executable, "-m", "compileall", *options, directory, cwd=bundle, PYTHONHASHSEED="0")


def _add_python(runtime: Path, python: Path, standard_library: Path) -> None:
    unused = shutil.ignore_patterns(*_UNUSED_STANDARD_LIBRARY)
    shutil.copytree(
        standard_library, runtime / "lib/python", ignore=unused, copy_function=shutil.copyfile
    )
    interpreter = runtime / INTERPRETER
    interpreter.parent.mkdir()
    shutil.copy(python, interpreter)
    # Unlike DT_RUNPATH, DT_RPATH also applies to the extension modules that the program loads.
    run("patchelf", "--force-rpath", "--set-rpath", "$ORIGIN/../lib/native", interpreter)
    # This file fixes sys.path, so that the machine's Python and PYTHONPATH have no effect.
    search_path = f"../lib/python\n../lib/python/lib-dynload\n../{PACKAGES}\n"
    interpreter.with_suffix("._pth").write_text(search_path)


def _add_libraries(runtime: Path, libraries: list[Path], debian: str) -> None:
    for name in ("lib/native", "licenses"):
        (runtime / name).mkdir()
    for library in libraries:
        shutil.copyfile(library, runtime / "lib/native" / library.name)
    for line in debian.splitlines():
        package = line.split()[0]
        shutil.copyfile(f"/usr/share/doc/{package}/copyright", runtime / "licenses" / package)
    (runtime / DEBIAN_LIST).write_text(debian)


def add_distribution(packages: Path, distribution: metadata.Distribution) -> None:
    """Copy an installed Python distribution, checking that its files are unchanged."""
    for file in _files(distribution):
        content = file.read_binary()
        if file.hash is not None:
            digest = base64.urlsafe_b64encode(hashlib.new(file.hash.mode, content).digest())
            if digest.decode().rstrip("=") != file.hash.value:
                raise BuildError(f"{file.locate()} differs from its wheel; run 'make clean setup'")
        (packages / file).parent.mkdir(parents=True, exist_ok=True)
        (packages / file).write_bytes(content)


def _files(distribution: metadata.Distribution) -> list[metadata.PackagePath]:
    return [
        file for file in distribution.files or ()
        if file.suffix != ".pyc" and not _UNUSED_PACKAGE_FILES.search(str(file))
    ]


def _shared_libraries(binaries: list[Path]) -> list[Path]:
    """Return the libraries of this machine that must be shipped with the binaries."""
    found = re.findall(r"=> ((?:/usr)?/lib\S+)", run("ldd", *binaries))
    return sorted({path for path in map(Path, found) if not _SYSTEM_LIBRARY.match(path.name)})


def _debian_packages(files: list[Path]) -> str:
    """Return a line for each package that owns a file: name, version, architecture and source."""
    # dpkg knows a library either below /lib or below /usr/lib.
    patterns = [f"*{str(file).removeprefix('/usr')}" for file in files]
    owners = {line.split(": ")[0] for line in run("dpkg-query", "-S", *patterns).splitlines()}
    columns = r"${Package}\t${Version}\t${Architecture}\t${source:Package}\n"
    return run("dpkg-query", "--show", "--showformat", columns, *sorted(owners))
