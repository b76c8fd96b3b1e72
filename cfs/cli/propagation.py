"""Waits until clients and gateways have a changed setting.

A setting must be in effect when its command returns. For quotas and the trash, the cluster ensures
that. Gateways confirm their settings (`cfs.fs.gateway.confirmation`), and the command names those
that have not. For clients, the command waits out the polling period.
"""

from __future__ import annotations

import time
from pathlib import Path

import typer

from cfs.cli.calls import run_once
from cfs.fs.display.escaping import one_line

MAP_S = 2.5
"""Time for clients to adopt a new cluster map and volume key, each polled every second."""


def wait_for_clients() -> None:
    """Sleep long enough for all clients to have polled the current cluster map."""
    time.sleep(MAP_S)


def wait_for_gateways(directory: Path, protocol: str = "s3", *, least_s: float = 0.0) -> bool:
    """Return whether a protocol's gateways have confirmed all earlier changes; warn if not."""
    from cfs.fs.gateway import confirmation  # noqa: PLC0415 - slow import
    from cfs.fs.node.process import Process  # noqa: PLC0415 - slow import
    from cfs.net.tasks import open_tasks  # noqa: PLC0415 - slow import

    async def wait() -> tuple[str, ...]:
        process = Process(directory)
        async with open_tasks() as tasks:
            await tasks.start(process.pool.run)
            warnings = await confirmation.wait(process.leader, protocol, least_s)
            tasks.cancel_scope.cancel()
        return warnings

    warnings = run_once(wait)
    for warning in warnings:
        typer.echo(f"! {one_line(warning)}", err=True)
    return not warnings
