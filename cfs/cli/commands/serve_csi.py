"""`cfs serve csi`: the controller of the Kubernetes driver, which is imported only to run."""

# ruff: noqa: PLC0415

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import trio
import typer

from cfs.fs.node.quantity import ConfigurationError

DRIVER_NAME = "csi.cfs"


def csi(
    endpoint: Annotated[str, typer.Option(help="Unix socket to listen on: PATH or unix://PATH.")],
    token_file: Annotated[
        Path, typer.Option(help="File with the output of `cfs node token --role provisioner`.")
    ],
    driver_name: Annotated[
        str, typer.Option(help="Name by which StorageClasses refer to the driver.")
    ] = DRIVER_NAME,
) -> None:
    """Run the controller of the CSI driver for Kubernetes.

    It creates, expands, copies and deletes the volumes of claims. The Helm chart runs this command.
    """
    from cfs.fs.csi import driver, identity
    from cfs.fs.csi.controller import Controller
    from cfs.fs.csi.link import Link
    from cfs.fs.node import logs
    from cfs.fs.node.configuration import LogSection
    from cfs.fs.node.version import VERSION

    socket = socket_path(endpoint)
    logs.configure(LogSection())
    handlers = {**identity.handlers(driver_name, VERSION), **Controller(Link(token_file)).handlers}
    trio.run(driver.run, socket, handlers)


def socket_path(endpoint: str) -> Path:
    """Return the path of a socket that is given as a path or URL. Raises ConfigurationError."""
    path = endpoint.removeprefix("unix://").removeprefix("unix:")
    if "://" in path or not Path(path).name:
        raise ConfigurationError(f"{endpoint!r} is not a Unix socket; write unix:///csi/csi.sock")
    return Path(path).absolute()
