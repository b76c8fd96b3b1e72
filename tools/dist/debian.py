"""Builds the Debian package from a bundle and the templates in packaging/debian."""

from __future__ import annotations

import email.utils
import gzip
import hashlib
import tempfile
from pathlib import Path

from cfs.fs.node import release
from tools.dist import system_tree
from tools.dist.bundle import Bundle, Source
from tools.dist.system_tree import SystemFiles, write
from tools.shell import run

_MOVED = {
    "usr/local/lib/systemd/": "lib/systemd/",
    "usr/local/share/zsh/site-functions/": "usr/share/zsh/vendor-completions/",
}


def build(
    source: Source, bundle: Bundle, files: SystemFiles, directory: Path, *, fast: bool
) -> Path:
    """Write the Debian package into a directory. `fast` compresses less."""
    package = directory / release.package_name(source.version, "deb", bundle.architecture.machine)
    with tempfile.TemporaryDirectory(dir=directory) as work:
        root = Path(work, "root")
        system_tree.lay_out(root, bundle, files, _MOVED)
        _add_documents(source, root)
        _add_control_files(source, root, bundle.architecture.name)
        system_tree.set_times(root, source.timestamp_s)
        compression = ("-Zzstd", "-z1") if fast else ("-Zgzip", "-z6")
        run(
            "dpkg-deb",
            "--root-owner-group",
            *compression,
            "--build",
            root,
            package,
            SOURCE_DATE_EPOCH=str(source.timestamp_s),
        )
    return package


def _add_documents(source: Source, root: Path) -> None:
    changelog = (
        f"cfs ({source.version}) stable; urgency=medium\n\n"
        "  * See RELEASE_NOTES.md, which is published with this package.\n\n"
        f" -- {source.maintainer}  {email.utils.formatdate(source.timestamp_s)}\n"
    )
    write(root / "usr/share/doc/cfs/changelog.gz", gzip.compress(changelog.encode(), mtime=0))
    write(root / "usr/share/doc/cfs/copyright", source.template("debian/copyright"))
    write(root / "usr/share/lintian/overrides/cfs", source.template("debian/lintian-overrides"))


def _add_control_files(source: Source, root: Path, architecture: str) -> None:
    size_kib, checksums = 0, []
    for path in sorted(root.rglob("*")):
        if path.is_file() and not path.is_symlink():
            content = path.read_bytes()
            size_kib += len(content) // 1024 + 1
            digest = hashlib.md5(content, usedforsecurity=False).hexdigest()
            checksums.append(f"{digest}  {path.relative_to(root)}\n")
    write(root / "DEBIAN/md5sums", "".join(checksums))
    control = source.template("debian/control", architecture=architecture, size=size_kib)
    write(root / "DEBIAN/control", control)
    shared = system_tree.scripts(source)
    for script in ("postinst", "prerm", "postrm"):
        write(root / "DEBIAN" / script, source.template(f"debian/{script}", **shared), 0o755)
