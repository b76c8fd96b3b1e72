"""`cfs bench`: measure a mount with the workloads of `cfs.fs.readiness`."""

from __future__ import annotations

import json
import shutil
import signal
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.bench_mount import BenchMount
from cfs.cli.location import ImpliedByPath
from cfs.cli.mount_control import open_control
from cfs.cli.mounted import default_mount
from cfs.cli.output import sharing as sharing_output
from cfs.cli.output.report import Json
from cfs.cli.output.totals import size as format_size
from cfs.core.errors import CfsError, Refused
from cfs.fs.display.escaping import quoted
from cfs.fs.node.discovery import mount_of
from cfs.fs.node.quantity import ConfigurationError, parse_size
from cfs.fs.readiness import benchmark, sharing
from cfs.fs.readiness.benchmark import BLOCK_BYTES, OPERATIONS_MAX, PAGE_BYTES, Measurement
from cfs.fs.readiness.sharing_workloads import SAMPLE_BYTES, WORKLOADS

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
        int, typer.Option(min=1, max=600, help="Duration of each timed workload.")
    ] = 5,
    jobs: Annotated[int, typer.Option(min=1, max=64, help="Number of concurrent threads.")] = 1,
    shared_with: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="PATH",
            help="The same directory on another mount; repeatable. Runs the sharing workloads.",
        ),
    ] = None,
    as_json: Json = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
) -> None:
    """Measure the throughput and latency of a mount.

    It runs sequential, random, fsync and small-file workloads in a temporary directory, which it
    removes afterwards. Give a directory on another file system to compare the two.

    With --shared-with, it measures mounts that use the same files instead, and fails if one of
    them sees a wrong result.
    """
    blocks, remainder = divmod(parse_size(size), BLOCK_BYTES)
    if remainder or not blocks:
        raise ConfigurationError(f"--size cannot be {size}: use a multiple of 1M")
    path = (path or default_mount()).resolve()
    if shared_with and jobs != 1:
        raise ConfigurationError("--jobs does not apply to --shared-with: add mounts instead")
    file_bytes = 2 * SAMPLE_BYTES if shared_with else PAGE_BYTES  # there are two data sets
    needed = jobs * (blocks * BLOCK_BYTES + files * file_bytes)
    free = shutil.disk_usage(path).free
    if needed > free // 2:
        raise Refused(
            f"{path} has {format_size(free)} free, and {format_size(needed)} would take more than "
            "half of it: reduce --size, --files or --jobs"
        )
    options = benchmark.Options(blocks=blocks, files=files, seconds=seconds, jobs=jobs)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # remove the files in that case too
    if shared_with:
        _shared([path, *(other.resolve() for other in shared_with)], options, as_json=as_json)
    else:
        _alone(path, options, as_json=as_json)


def _alone(path: Path, options: benchmark.Options, *, as_json: bool) -> None:
    is_cfs, jobs = mount_of(path) is not None, options.jobs
    results = []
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


def _shared(paths: list[Path], options: benchmark.Options, *, as_json: bool) -> None:
    results = []
    with tempfile.TemporaryDirectory(prefix="cfs-bench-", dir=paths[0]) as scratch:
        mounts = _mounts_of(paths, Path(scratch).name)
        is_cfs = all(mount.is_cfs for mount in mounts)
        if not as_json:
            for number, (path, mount) in enumerate(zip(paths, mounts, strict=True), 1):
                typer.echo(
                    f"mount {number}: {quoted(path)} ({'CFS' if mount.is_cfs else 'not CFS'})"
                )
            typer.echo(sharing_output.HEADING)
        for name in WORKLOADS:
            results.append(sharing.measure(name, mounts, options, coherent=is_cfs))
            if not as_json:
                typer.echo("\n".join(sharing_output.lines(results[-1])))
    if as_json:
        summary = {
            "path": str(paths[0]),
            "shared_with": [str(path) for path in paths[1:]],
            "cfs": is_cfs,
            "results": [asdict(result) for result in results],
        }
        typer.echo(json.dumps(summary, indent=2))
    if failed := [result.name for result in results if result.outcome != "ok"]:
        raise CfsError(f"{', '.join(failed)} did not end correctly: see the results above")


def _mounts_of(paths: list[Path], scratch: str) -> list[BenchMount]:
    """Find the scratch directory below each path. Raises Refused unless the mounts differ."""
    devices: dict[int, Path] = {}
    for path in paths:
        if not (path / scratch).is_dir():
            raise Refused(
                f"{quoted(path)} is not the directory {quoted(paths[0])}: give --shared-with the "
                "same directory on another mount"
            )
        device = path.stat().st_dev
        if device in devices:
            raise Refused(
                f"{quoted(path)} is on the same mount as {quoted(devices[device])}: mount the "
                "file system again as another client"
            )
        devices[device] = path
    return [BenchMount(path / scratch) for path in paths]


def _row(result: Measurement) -> str:
    return _ROW.format(
        result.name.replace("_", " "),
        f"{format_size(int(result.bytes_per_s))}/s" if result.bytes_per_s else "",
        f"{result.operations_per_s:.0f}",
        f"{result.p50_ms:.2f}",
        f"{result.p99_ms:.2f}",
    )
