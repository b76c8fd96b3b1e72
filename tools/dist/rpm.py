"""Builds the RPM from a bundle and packaging/rpm/cfs.spec."""

from __future__ import annotations

import tempfile
from pathlib import Path

from cfs.fs.node import release
from tools.dist import system_tree
from tools.dist.bundle import Bundle, Source
from tools.dist.system_tree import SystemFiles, write
from tools.shell import run


def build(
    source: Source, bundle: Bundle, files: SystemFiles, directory: Path, *, fast: bool
) -> Path:
    """Write the RPM into a directory. `fast` compresses less."""
    machine = bundle.architecture.machine
    package = directory / release.package_name(source.version, "rpm", machine)
    with tempfile.TemporaryDirectory(dir=directory) as work:
        root, spec = Path(work, "root"), Path(work, "cfs.spec")
        system_tree.lay_out(root, bundle, files, {"sbin/": "usr/sbin/"})
        write(root / "usr/share/licenses/cfs/LICENSE", (source.path / "LICENSE").read_bytes())
        write(root / release.KIND_FILE.relative_to("/"), "")
        system_tree.set_times(root, source.timestamp_s)
        shared = system_tree.scripts(source)
        escaped = {name: code.replace("%", "%%") for name, code in shared.items()}
        spec.write_text(source.template("rpm/cfs.spec", **escaped))
        macros = {
            "_topdir": work,
            "_dbpath": f"{work}/database",
            "_rpmdir": directory,
            "_build_name_fmt": package.name,
            "_binary_payload": "w1.zstdio" if fast else "w6.gzdio",
        }
        run(
            "rpmbuild",
            "-bb",
            f"--target={machine}-linux",
            f"--buildroot={root}",
            *(f"--define={name} {value}" for name, value in macros.items()),
            spec,
            SOURCE_DATE_EPOCH=str(source.timestamp_s),
        )
    return package
