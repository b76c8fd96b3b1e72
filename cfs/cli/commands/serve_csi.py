"""`cfs serve csi`: the Kubernetes driver. Each service is imported only if it is requested."""

# ruff: noqa: PLC0415

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated

import trio
import typer

from cfs.fs.node.quantity import ConfigurationError

DRIVER_NAME = "csi.cfs"


def csi(
    endpoint: Annotated[str, typer.Option(help="Unix socket to listen on: PATH or unix://PATH.")],
    driver_name: Annotated[
        str, typer.Option(help="Name by which StorageClasses refer to the driver.")
    ] = DRIVER_NAME,
) -> None:
    """Run the CSI driver for Kubernetes.

    The Helm chart runs this command, as the controller and on every node.
    """
    from cfs.fs.csi import driver, identity
    from cfs.fs.node import logs
    from cfs.fs.node.configuration import LogSection
    from cfs.fs.node.version import VERSION

    socket = socket_path(endpoint)
    logs.configure(LogSection())
    handlers = {**identity.handlers(driver_name, VERSION)}
    workers: list[Callable[[], Awaitable[object]]] = []
    trio.run(driver.run, socket, handlers, workers)


def socket_path(endpoint: str) -> Path:
    """Return the path of a socket that is given as a path or URL. Raises ConfigurationError."""
    path = endpoint.removeprefix("unix://").removeprefix("unix:")
    if "://" in path or not Path(path).name:
        raise ConfigurationError(f"{endpoint!r} is not a Unix socket; write unix:///csi/csi.sock")
    return Path(path).absolute()
