"""The files and scripts that the Debian package and the RPM share.

A package has the files that `cfs install-system-files` installs, below /usr instead of /usr/local,
and the bundle in /usr/lib/cfs. Its installation script activates a copy in /opt/cfs.
"""

from __future__ import annotations

import gzip
import json
from collections.abc import Mapping
from pathlib import Path

from cfs.cli.commands import system_files
from tools.dist.bundle import Bundle, Source
from tools.shell import run

BUNDLE = "usr/lib/cfs"
SystemFiles = list[tuple[str, bytes, int]]
"""The path, content and mode of each file that `cfs install-system-files` installs."""
_LIST_FILES = """
import json, pathlib, sys
from cfs.cli.commands.system_files import files
for path, content, mode in files(pathlib.Path(sys.argv[1])):
    print(json.dumps([str(path), content.hex(), mode]))
"""


def list_files(native: Bundle) -> SystemFiles:
    """Ask a bundle for its system files, which are the same on all architectures."""
    lines = native.python("-c", _LIST_FILES, native.path / "bin/cfs").splitlines()
    return [(name, bytes.fromhex(text), mode) for name, text, mode in map(json.loads, lines)]


def lay_out(root: Path, bundle: Bundle, files: SystemFiles, moved: Mapping[str, str]) -> None:
    """Create a package's tree. `moved` maps directories to those that a distribution uses."""

    def place(name: str) -> Path:
        for local, packaged in (*moved.items(), ("usr/local/", "usr/")):
            if name.startswith(local):
                return root / packaged / name.removeprefix(local)
        return root / name

    (root / BUNDLE).parent.mkdir(parents=True)
    run("cp", "-al", bundle.path, root / BUNDLE)
    for name, content, mode in files:
        if "/man/" in name:
            write(place(f"{name}.gz"), gzip.compress(content, mtime=0))
        elif "/systemd/" in name:
            write(place(name), content.replace(b"/usr/local/bin/cfs", b"/usr/bin/cfs"))
        else:
            write(place(name), content, mode)
    links = {"usr/bin/cfs": "/opt/cfs/current/bin/cfs"}
    links |= {f"sbin/{name}": "mount.cfs" for name in system_files.HELPER_LINKS}
    for name in ("mount.cfs", *system_files.HELPER_LINKS):
        links[f"usr/share/man/man8/{name}.8.gz"] = "../man1/cfs-mount-helper.1.gz"
    for name, target in links.items():
        place(name).parent.mkdir(exist_ok=True)
        place(name).symlink_to(target)


def scripts(source: Source) -> dict[str, str]:
    """Return the shell code of packaging/scripts by name, for the templates of a package."""
    prune = source.template("scripts/prune.sh").rstrip()
    return {
        name: source.template(f"scripts/{name}.sh", prune=prune).rstrip()
        for name in ("activate", "deactivate")
    }


def set_times(root: Path, timestamp_s: int) -> None:
    """Set the time of all files. Packing tools only lower it, and cached ones may be older."""
    run("find", root, "-exec", "touch", "-h", f"--date=@{timestamp_s}", "{}", "+")


def write(path: Path, content: str | bytes, mode: int = 0o644) -> None:
    """Write a file, and create its directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)
