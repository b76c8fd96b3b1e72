"""Assembles the rarely changing runtime shipped with CFS: Python, dependencies and libraries.

Python and the shared libraries come from Debian's packages for the architecture. The result is
cached under a digest of its inputs.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterable
from pathlib import Path

from tools.dist import cache, elf, sysroot, wheels
from tools.dist.architecture import Architecture
from tools.dist.sysroot import Sysroot
from tools.shell import BuildError, run

INTERPRETER = "libexec/cfs"
PACKAGES = "lib/packages"
DEBIAN_LIST = "debian.tsv"
_UNUSED_STANDARD_LIBRARY = (
    "__pycache__",
    "__phello__",
    "_crypt.*",
    "_ctypes_test.*",
    "_curses*",
    "_dbm.*",
    "_gdbm.*",
    "_test*",
    "_tkinter.*",
    "_xx*",
    "config-3*",
    "curses",
    "distutils",
    "ensurepip",
    "idlelib",
    "lib2to3",
    "nis.*",
    "pydoc_data",
    "readline.*",
    "sitecustomize.py",
    "test",
    "tkinter",
    "turtle*",
    "venv",
    "xxlimited*",
)


def debian_system(architecture: Architecture) -> Sysroot:
    """Return the Debian packages with Python and all libraries that a bundle needs to run."""
    if Path(sys.executable).resolve().parent != Path("/usr/bin"):
        raise BuildError(f"{sys.executable} is not Debian's; run 'make clean dist' without PYTHON")
    return sysroot.unpack(architecture, wheels.PYTHON, "libfuse3-3", "libstdc++6")


def build(source: Path, architecture: Architecture) -> Path:
    """Return the cached directory with Python and a source tree's dependencies."""
    system = debian_system(architecture)
    distributions = wheels.dependencies(source, architecture)

    def assemble(runtime: Path) -> None:
        for distribution in distributions:
            wheels.copy(distribution, runtime / PACKAGES)
        packages = _add_python(runtime, system) | _add_libraries(runtime, system)
        (runtime / "licenses").mkdir()
        for package in packages:
            shutil.copyfile(system.copyright(package), runtime / "licenses" / package)
        (runtime / DEBIAN_LIST).write_text(system.describe(packages))
        elf.check(runtime, architecture)
        compile_modules(runtime, "lib")

    inputs = [Path(file).read_text() for file in (__file__, elf.__file__, wheels.__file__)]
    inputs += [system.directory.name, *(f"{d.name} {d.version}" for d in distributions)]
    return cache.cached(f"runtime-{architecture.name}", inputs, assemble)


def compile_modules(bundle: Path, directory: str) -> None:
    """Write bytecode that stays valid whatever happens to the files' times."""
    options = ("-q", "--invalidation-mode", "checked-hash")
    run(sys.executable, "-m", "compileall", *options, directory, cwd=bundle, PYTHONHASHSEED="0")


def _add_python(runtime: Path, system: Sysroot) -> set[str]:
    """Copy the interpreter and the standard library, and return their Debian packages."""
    program, library = f"usr/bin/{wheels.PYTHON}", f"usr/lib/{wheels.PYTHON}"
    unused = shutil.ignore_patterns(*_UNUSED_STANDARD_LIBRARY)
    shutil.copytree(
        system.root / library, runtime / "lib/python", ignore=unused, copy_function=shutil.copyfile
    )
    interpreter = runtime / INTERPRETER
    interpreter.parent.mkdir()
    shutil.copy(system.root / program, interpreter)
    elf.use_older_symbols(interpreter)
    # Unlike DT_RUNPATH, DT_RPATH also applies to the extension modules that the program loads.
    run("patchelf", "--force-rpath", "--set-rpath", "$ORIGIN/../lib/native", interpreter)
    # This file fixes sys.path, so that the machine's Python and PYTHONPATH have no effect.
    search_path = f"../lib/python\n../lib/python/lib-dynload\n../{PACKAGES}\n"
    interpreter.with_suffix("._pth").write_text(search_path)
    owners = system.owners.items()
    return {package for name, package in owners if name.startswith((program, f"{library}/"))}


def _add_libraries(runtime: Path, system: Sysroot) -> set[str]:
    """Copy the shared libraries that the runtime's files need, and return their Debian packages."""
    binaries = list(filter(elf.is_elf, runtime.rglob("*")))
    shipped, packages = {path.name for path in binaries}, set()
    (runtime / "lib/native").mkdir()
    while binaries and (missing := _bundled(elf.needed(binaries) - shipped)):
        shipped |= set(missing)
        binaries = [runtime / "lib/native" / name for name in missing]
        for copy in binaries:
            original = _library(system, copy.name)
            shutil.copyfile(system.root / original, copy)
            elf.use_older_symbols(copy)
            packages.add(system.owners[original])
    return packages


def _bundled(libraries: Iterable[str]) -> list[str]:
    return sorted(name for name in libraries if not elf.SYSTEM_LIBRARY.match(name))


def _library(system: Sysroot, name: str) -> str:
    for directory in ("lib", "usr/lib"):
        if (path := f"{directory}/{system.architecture.triplet}/{name}") in system.owners:
            return path
    raise BuildError(f"a dependency needs {name}; add its Debian package in {__file__}")
