"""`cfs bench`: measure a mount with the workloads of `cfs.fs.readiness.benchmark`."""

from __future__ import annotations

import json
import shutil
import signal
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.location import ImpliedByPath
from cfs.cli.mount_control import open_control
from cfs.cli.mounted import default_mount
from cfs.cli.output.report import Json
from cfs.cli.output.totals import size as format_size
from cfs.core.errors import Refused
from cfs.fs.display.escaping import quoted
from cfs.fs.node.discovery import mount_of
from cfs.fs.node.quantity import ConfigurationError, parse_size
from cfs.fs.readiness import benchmark
from cfs.fs.readiness.benchmark import BLOCK_BYTES, OPERATIONS_MAX, PAGE_BYTES, Measurement

_ROW = "{:17} {:>13} {:>10} {:>9} {:>9}"


def bench(
    path: Annotated[
        Path | None, typer.Argument(help="A writable directory. Default: the CFS mount.")
    ] = None,
    size: Annotated[
        str, typer.Option(help="Size of each job's large file; keep it above the mount's cache.")
    ] = "512M",
    files: Annotated[
        int, typer.Option(min=1, max=OPERATIONS_MAX, help="Small files per job.")
    ] = 2000,
    seconds: Annotated[
        int, typer.Option(min=1, max=600, help="Duration of the random read and fsync workloads.")
    ] = 5,
    jobs: Annotated[int, typer.Option(min=1, max=64, help="Number of concurrent threads.")] = 1,
    as_json: Json = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
) -> None:
    """Measure the throughput and latency of a mount.

    It runs sequential, random, fsync and small-file workloads in a temporary directory, which it
    removes afterwards. Give a directory on another file system to compare the two.
    """
    blocks, remainder = divmod(parse_size(size), BLOCK_BYTES)
    if remainder or not blocks:
        raise ConfigurationError(f"--size cannot be {size}: use a multiple of 1M")
    path = (path or default_mount()).resolve()
    needed = jobs * (blocks * BLOCK_BYTES + files * PAGE_BYTES)
    free = shutil.disk_usage(path).free
    if needed > free // 2:
        raise Refused(
            f"{path} has {format_size(free)} free, and {format_size(needed)} would take more than "
            "half of it: reduce --size or --jobs"
        )
    is_cfs = mount_of(path) is not None
    options = benchmark.Options(blocks=blocks, files=files, seconds=seconds, jobs=jobs)
    results = []
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # remove the files in that case too
    with (
        tempfile.TemporaryDirectory(prefix="cfs-bench-", dir=path) as scratch,
        open_control(Path(scratch)) as mount,
    ):
        if not as_json:
            typer.echo(f"{quoted(path)} ({'CFS' if is_cfs else 'not CFS'}), jobs: {jobs}")
            typer.echo(_ROW.format("workload", "throughput", "ops/s", "p50 ms", "p99 ms"))
        for result in benchmark.run(Path(scratch), options, mount.sync if is_cfs else mount.flush):
            results.append(asdict(result))
            if not as_json:
                typer.echo(_row(result))
    if as_json:
        summary = {"path": str(path), "cfs": is_cfs, "jobs": jobs, "results": results}
        typer.echo(json.dumps(summary, indent=2))


def _row(result: Measurement) -> str:
    return _ROW.format(
        result.name.replace("_", " "),
        f"{format_size(int(result.bytes_per_s))}/s" if result.bytes_per_s else "",
        f"{result.operations_per_s:.0f}",
        f"{result.p50_ms:.2f}",
        f"{result.p99_ms:.2f}",
    )
