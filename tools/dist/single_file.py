"""Builds `cfs-linux-ARCH`: packaging/bundle/single-file.sh, followed by the bundle as a tar.gz."""

from __future__ import annotations

import functools
import shutil
import tempfile
from pathlib import Path

from tools.dist.bundle import Bundle, Source
from tools.shell import run


def build(source: Source, bundle: Bundle, directory: Path, *, fast: bool) -> Path:
    """Write the self-extracting program into a directory. `fast` compresses less."""
    machine = bundle.architecture.machine
    script = functools.partial(
        source.template,
        "bundle/single-file.sh",
        machine=machine,
        build=(bundle.path / "BUILD").read_text().strip(),
    )
    program = directory / f"cfs-linux-{machine}"
    with tempfile.NamedTemporaryFile() as archive, program.open("wb") as output:
        run(
            "tar",
            "--create",
            "--file",
            archive.name,
            "--sort=name",
            "--owner=0",
            "--group=0",
            "--numeric-owner",
            f"--mtime=@{source.timestamp_s}",
            f"--use-compress-program=gzip -n -{1 if fast else 6}",
            ".",
            cwd=bundle.path,
        )
        output.write(script(archive_line=script(archive_line=0).count("\n") + 1).encode())
        shutil.copyfileobj(archive, output)
    program.chmod(0o755)
    return program
