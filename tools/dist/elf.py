"""Reads what programs and libraries need from a machine, and keeps that within RHEL 9's limits.

A bundle uses the machine's C and C++ runtimes, and the loader refuses a file that names a symbol
version which they lack. Debian 12 is newer than RHEL 9, but only two of the symbols that its Python
needs are, and both have an older equivalent.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from tools.dist.architecture import Architecture
from tools.shell import BuildError, run

NEWEST = {"GLIBC": "2.34", "GLIBCXX": "3.4.29", "CXXABI": "1.3.13", "GCC": "7.0.0"}
"""The newest version of each family of symbols that a bundle may need."""
SYSTEM_LIBRARY = re.compile(r"ld-linux|lib(c|dl|gcc_s|m|pthread|resolv|rt|stdc\+\+|util)\.so")
"""Libraries that must match the machine, and that every glibc distribution has."""
_EQUIVALENTS = {
    # glibc 2.35 dropped the error reporting of System V, which Python does not use.
    "hypot": "hypot",
    # Expat draws its hash salt with it. The calls agree for up to 256 bytes.
    "arc4random_buf": "getentropy",
}
_MACHINES = {"amd64": (62, 4096), "arm64": (183, 65536)}
"""The `e_machine` of each architecture, and the largest page size of its kernels."""


def is_elf(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def needed(paths: Iterable[Path]) -> set[str]:
    """Return the names of the libraries that the files link directly."""
    return set(re.findall(r"\(NEEDED\).*\[(.+)\]", run("readelf", "--dynamic", "--wide", *paths)))


def use_older_symbols(path: Path) -> None:
    """Change a file to use the equivalents of its too new symbols, if each of them has one."""
    symbols = re.findall(r" UND (\w+)@(GLIBC_\S+)", run("readelf", "--dyn-syms", "--wide", path))
    new = {name for name, version in symbols if _is_too_new(version)}
    if not new or not new <= _EQUIVALENTS.keys():
        return
    content = bytearray(path.read_bytes())
    for entries in _required_versions(path).values():
        # An entry (Elf64_Vernaux) has the version's hash at byte 0 and its name at byte 8.
        old = next((offset for offset, version in entries if not _is_too_new(version)), None)
        for offset, version in entries:
            if old is not None and _is_too_new(version):
                for field in (0, 8):
                    content[offset + field : offset + field + 4] = content[old + field :][:4]
    for name in new:
        at = content.index(f"\0{name}\0".encode()) + 1  # .dynstr precedes all other strings
        content[at : at + len(name)] = _EQUIVALENTS[name].encode().ljust(len(name), b"\0")
    path.write_bytes(content)
    for name in sorted(new):  # without a version, the loader binds the oldest one
        run("patchelf", "--clear-symbol-version", _EQUIVALENTS[name], path)


def check(directory: Path, architecture: Architecture) -> None:
    """Raise BuildError unless every ELF file in a tree loads on all supported machines."""
    problems = [
        f"{path.relative_to(directory)} {problem}"
        for path in sorted(filter(is_elf, directory.rglob("*")))
        for problem in _problems(path, architecture)
    ]
    if problems:
        advice = "lock an older wheel, or add an equivalent symbol in tools/dist/elf.py"
        raise BuildError("\n".join([*problems, advice]))


def _problems(path: Path, architecture: Architecture) -> list[str]:
    machine, page_bytes = _MACHINES[architecture.name]
    with path.open("rb") as file:
        if int.from_bytes(file.read(20)[18:], "little") != machine:
            return [f"is not built for {architecture.name}"]
    problems = [
        f"needs {version} of {library}, which RHEL 9 lacks"
        for library, entries in _required_versions(path).items()
        for _, version in entries
        if SYSTEM_LIBRARY.match(library) and _is_too_new(version)
    ]
    headers = run("readelf", "--program-headers", "--wide", path)
    segments = re.findall(r"(?m)^ +LOAD +(\S+) +(\S+) .* (\S+)$", headers)
    for offset, address, alignment in ((int(n, 16) for n in segment) for segment in segments):
        if alignment % page_bytes or (address - offset) % page_bytes:
            return [*problems, f"cannot be mapped with pages of {page_bytes // 1024} KiB"]
    return problems


def _required_versions(path: Path) -> dict[str, list[tuple[int, str]]]:
    """Return the versions that a file needs of each library, with the offsets of their entries."""
    section = run("readelf", "--version-info", "--wide", path).partition("Version needs section")[2]
    start = re.search(r"Offset: (\S+)", section)
    if start is None:
        return {}
    return {
        library.split()[0]: [
            (int(start[1], 16) + int(offset, 16), version)
            for offset, version in re.findall(r"(\S+): +Name: (\S+)", library)
        ]
        for library in section.split(" File: ")[1:]
    }


def _is_too_new(version: str) -> bool:
    family, _, number = version.partition("_")
    if family not in NEWEST or not re.fullmatch(r"[\d.]+", number):
        return True  # such as GLIBC_ABI_DT_RELR
    return [*map(int, number.split("."))] > [*map(int, NEWEST[family].split("."))]
