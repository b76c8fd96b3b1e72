"""Packs the Helm chart as `helm package` does, with the version of the release."""

from __future__ import annotations

import re
import shutil
import tempfile
from pathlib import Path

from tools.dist.bundle import Source
from tools.shell import run

DIRECTORY = "deploy/helm/cfs"


def file_name(version: str) -> str:
    """Return the name of the packed chart in a release."""
    return f"cfs-chart-{version}.tgz"


def build(source: Source, chart: Path, directory: Path) -> Path:
    """Write the archive of a chart into a directory."""
    archive = directory / file_name(source.version)
    with tempfile.TemporaryDirectory() as work:
        copy = Path(shutil.copytree(chart, Path(work, "cfs"), ignore=shutil.ignore_patterns(".*")))
        description = copy / "Chart.yaml"
        text = description.read_text()
        description.write_text(
            re.sub(r"(?m)^(version|appVersion):.*", rf"\1: {source.version}", text)
        )
        files = sorted(path.relative_to(work) for path in copy.rglob("*") if path.is_file())
        run(
            "tar",
            "--create",
            "--file",
            archive,
            "--owner=0",
            "--group=0",
            "--numeric-owner",
            "--mode=644",
            f"--mtime=@{source.timestamp_s}",
            "--use-compress-program=gzip -n",
            *files,
            cwd=Path(work),
        )
    return archive
