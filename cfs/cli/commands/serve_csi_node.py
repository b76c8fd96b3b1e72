"""`cfs serve csi-node` and `cfs serve csi-mounts`: the Kubernetes driver's processes on a node.

Each checks its options, and then replaces itself with an interpreter that has not imported the
command line. Importing it takes about 20 MB in each process.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, NoReturn

import msgspec
import typer

from cfs.cli.commands.serve_csi import DRIVER_NAME, socket_path
from cfs.core.errors import Refused
from cfs.fs.node.cache_settings import CacheSettings
from cfs.fs.node.quantity import ConfigurationError

State = Annotated[
    Path, typer.Option(help="Directory for the node's mounts and identities, on a local disk.")
]
NodeName = Annotated[str, typer.Option(help="The node's name in Kubernetes.")]
ReadyFile = Annotated[Path | None, typer.Option(help="File to create when ready, for a probe.")]


def csi_node(
    endpoint: Annotated[
        str, typer.Option(help="Unix socket to listen on, at the path that the kubelet sees.")
    ],
    state: State,
    node_name: NodeName,
    registration: Annotated[
        Path | None, typer.Option(help="Socket to create in the kubelet's plugins_registry.")
    ] = None,
    driver_name: Annotated[
        str, typer.Option(help="Name by which StorageClasses refer to the driver.")
    ] = DRIVER_NAME,
    ready_file: ReadyFile = None,
) -> None:
    """Run the CSI driver's plugin on a Kubernetes node.

    It gives pods their claims as bind mounts, and needs `cfs serve csi-mounts` with the same
    --state. The Helm chart runs both.
    """
    from cfs.fs.csi.node import plugin
    from cfs.fs.node.version import VERSION

    if ready_file and not registration:
        raise ConfigurationError("--ready-file reports the registration; add --registration")
    settings = plugin.PluginOptions(
        endpoint=str(socket_path(endpoint)),
        state=str(state.resolve()),
        node=node_name,
        driver=driver_name,
        version=VERSION,
        registration=str(registration.absolute()) if registration else "",
        ready_file=_cleared(ready_file),
    )
    os.environ["MALLOC_ARENA_MAX"] = "1"  # each thread's arena would keep a copy of the mount table
    _become(plugin.__name__, settings)


def csi_mounts(
    token_file: Annotated[Path, typer.Option(help="File with the provisioner's token.")],
    state: State,
    node_name: NodeName,
    standby: Annotated[  # noqa: FBT002
        bool, typer.Option("--standby", help="Serve the mounts only while no other process does.")
    ] = False,
    cache_size: Annotated[
        str, typer.Option(metavar="SIZE", help="Give each mount a disk cache below --state.")
    ] = "",
    ready_file: ReadyFile = None,
) -> None:
    """Run the mounts of a Kubernetes node, one for each CFS volume.

    A new process takes the mounts over from an older one, and any process revives them if another
    is killed together with its daemons. Pods keep their open files in both cases.
    """
    from cfs.fs.csi.node import host, shared_mount

    CacheSettings.parse("", cache_size)
    token_file.open("rb").close()
    settings = shared_mount.MountHostOptions(
        state=str(state.resolve()),
        node=node_name,
        token_file=str(token_file.absolute()),
        standby=standby,
        cache_size=cache_size,
        ready_file=_cleared(ready_file),
    )
    _become(host.__name__, settings)


def _cleared(ready_file: Path | None) -> str:
    """Remove the file of an earlier container in the same pod, and return its path."""
    if ready_file is None:
        return ""
    ready_file.unlink(missing_ok=True)
    return str(ready_file.absolute())


def _become(module: str, settings: msgspec.Struct) -> NoReturn:
    if os.geteuid():
        raise Refused("only root can mount for pods; run the container as root, and privileged")
    words = [sys.executable, "-P", "-m", module, msgspec.json.encode(settings).decode()]
    os.execv(sys.executable, words)  # noqa: S606 - our own program
