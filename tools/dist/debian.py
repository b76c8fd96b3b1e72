"""Builds the Debian package from a bundle and the templates in packaging/debian.

The package has the files that `cfs install-system-files` installs, below /usr instead of
/usr/local, and the bundle in /usr/lib/cfs. Its postinst script activates a copy in /opt/cfs.
"""

from __future__ import annotations

import email.utils
import gzip
import hashlib
import json
import os
from pathlib import Path

from cfs.cli.commands import system_files
from cfs.fs.node import release
from tools.dist.bundle import Source
from tools.shell import run

BUNDLE = "usr/lib/cfs"
MAINTAINER = "CFS maintainers <maintainers@cfs.example.org>"
"""The Debian package's default maintainer, a placeholder; publishers set CFS_MAINTAINER."""
_LIST_FILES = """
import json, pathlib, sys
from cfs.cli.commands.system_files import files
for path, content, mode in files(pathlib.Path(sys.argv[1])):
    print(json.dumps([str(path), content.hex(), mode]))
"""
"""A script that lists the system files that the Debian package must install.

Runs in the bundle, so that the files are those of the version that is being packaged.
"""
_DIRECTORIES = {
    "usr/local/lib/systemd/": "lib/systemd/",
    "usr/local/share/zsh/site-functions/": "usr/share/zsh/vendor-completions/",
    "usr/local/": "usr/",
}


def build(source: Source, root: Path, directory: Path, *, fast: bool) -> Path:
    """Build the Debian package from a staging directory that holds CFS and its Python runtime.

    `root` contains only the bundle so far. `fast` compresses less.
    """
    maintainer = os.environ.get("CFS_MAINTAINER") or MAINTAINER
    _add_system_files(root)
    changelog = (
        f"cfs ({source.version}) stable; urgency=medium\n\n"
        "  * See RELEASE_NOTES.md, which is published with this package.\n\n"
        f" -- {maintainer}  {email.utils.formatdate(source.timestamp_s)}\n"
    )
    _write(root / "usr/share/doc/cfs/changelog.gz", gzip.compress(changelog.encode(), mtime=0))
    _write(root / "usr/share/doc/cfs/copyright", source.template("debian/copyright"))
    _write(root / "usr/share/lintian/overrides/cfs", source.template("debian/lintian-overrides"))
    _add_control_files(source, root, maintainer)
    # dpkg-deb only lowers times, and those of a cached runtime may be older.
    run("find", root, "-exec", "touch", "-h", f"--date=@{source.timestamp_s}", "{}", "+")
    package = directory / release.package_name(source.version)
    compression = ("-Zzstd", "-z1") if fast else ("-Zgzip", "-z6")
    run("dpkg-deb", "--root-owner-group", *compression, "--build", root, package,
        SOURCE_DATE_EPOCH=str(source.timestamp_s))
    return package


def _add_system_files(root: Path) -> None:
    programs = root / BUNDLE / "bin"
    for line in run(programs / "python", "-c", _LIST_FILES, programs / "cfs").splitlines():
        name, encoded, mode = json.loads(line)
        content = bytes.fromhex(encoded)
        for local, packaged in _DIRECTORIES.items():
            name = name.replace(local, packaged)
        if name.startswith("usr/share/man/"):
            _write(root / f"{name}.gz", gzip.compress(content, mtime=0))
        elif name.startswith("lib/systemd/"):
            _write(root / name, content.replace(b"/usr/local/bin/cfs", b"/usr/bin/cfs"))
        else:
            _write(root / name, content, mode)
    links = {"usr/bin/cfs": "/opt/cfs/current/bin/cfs"}
    links |= {f"sbin/{name}": "mount.cfs" for name in system_files.HELPER_LINKS}
    for name in ("mount.cfs", *system_files.HELPER_LINKS):
        links[f"usr/share/man/man8/{name}.8.gz"] = "../man1/cfs-mount-helper.1.gz"
    for name, target in links.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).symlink_to(target)


def _add_control_files(source: Source, root: Path, maintainer: str) -> None:
    size_kib, checksums = 0, []
    for path in sorted(root.rglob("*")):
        if path.is_file() and not path.is_symlink():
            content = path.read_bytes()
            size_kib += len(content) // 1024 + 1
            digest = hashlib.md5(content, usedforsecurity=False).hexdigest()
            checksums.append(f"{digest}  {path.relative_to(root)}\n")
    _write(root / "DEBIAN/md5sums", "".join(checksums))
    control = source.template(
        "debian/control", architecture=release.architecture(), maintainer=maintainer, size=size_kib
    )
    _write(root / "DEBIAN/control", control)
    prune = source.template("debian/prune.sh").rstrip()
    for script in ("postinst", "prerm", "postrm"):
        _write(root / "DEBIAN" / script, source.template(f"debian/{script}", prune=prune), 0o755)


def _write(path: Path, content: str | bytes, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)
