"""`cfs mount`: mount the file system."""

from __future__ import annotations

import math
import os
import time
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cfs.cli import mount_options
from cfs.cli.cache_options import CacheDir, CacheSize
from cfs.cli.commands.umount import PROBE_TIMEOUT_S, await_revival, clear_dead, is_gone, probe_mount
from cfs.cli.location import Client
from cfs.cli.metrics_option import Metrics
from cfs.cli.mount_options import BINDINGS, Startup, View
from cfs.cli.output.report import Json, report
from cfs.core.errors import Refused
from cfs.fs.gateway.fuse.attachment import device_of, others_allowed
from cfs.fs.gateway.fuse.kernel import keeper
from cfs.fs.gateway.fuse.mount_table import mount_at, resolved
from cfs.fs.node import processes
from cfs.fs.node.cache_settings import CacheSettings
from cfs.fs.node.configuration import Configuration
from cfs.fs.node.daemons import daemons, is_foreign, keeper_of, normalized, was_revived
from cfs.fs.node.process import configuration_of

__all__ = ["View", "check_configuration", "check_options", "mount", "start"]

MOUNT_S = 60.0
HINT_S = 5.0
"""Delay before `cfs mount` prints on a terminal that it is still waiting."""

Subdir = Annotated[
    str,
    typer.Option(
        "--subdir",
        help="Mount only this path from the root of the client's volume. Not a security boundary.",
    ),
]
Exclusive = Annotated[
    bool,
    typer.Option(
        "--exclusive", help="Be the only client, which enables the kernel's write-back cache."
    ),
]
NoControl = Annotated[
    bool,
    typer.Option(
        "--no-control", help="Refuse the requests of cfs clone, warmup and similar commands."
    ),
]
Renumber = Annotated[
    bool,
    typer.Option(
        "--renumber-inodes",
        help="Give the old files of an upgraded cluster inode numbers that differ in 32 bits.",
    ),
]


def mount(
    mountpoint: Annotated[Path, typer.Argument(help="An empty directory.", parser=Path)],
    directory: Client,
    read_only: Annotated[  # noqa: FBT002
        bool, typer.Option("--read-only", help="Mount read-only. Implied for the reader role.")
    ] = False,
    root_squash: Annotated[  # noqa: FBT002
        bool, typer.Option("--root-squash", help="Map root to the user nobody (uid 65534).")
    ] = False,
    noatime: Annotated[  # noqa: FBT002
        bool, typer.Option("--noatime", help="Do not update access times. Default: relatime.")
    ] = False,
    suid: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--suid", help="Honour set-id bits, which root on any client can set."),
    ] = False,
    dev: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--dev", help="Honour device files, which root on any client can create."),
    ] = False,
    subdir: Subdir = "",
    exclusive: Exclusive = False,  # noqa: FBT002
    binding: Annotated[
        str,
        typer.Option("--binding", help="FUSE binding: kernel or pyfuse3. Default: from cfs.toml."),
    ] = "",
    foreground: Annotated[  # noqa: FBT002
        bool, typer.Option("--foreground", help="Run in the foreground, for systemd.")
    ] = False,
    take_over: Annotated[  # noqa: FBT002
        bool, typer.Option("--take-over", help="Take over a live mount; see cfs remount.")
    ] = False,
    metrics: Metrics = "",
    as_json: Json = False,  # noqa: FBT002
    wait: Annotated[
        str,
        typer.Option("--wait", help="How long to wait for the cluster to come up. Default: 60s."),
    ] = "",
    cache_dir: CacheDir = "",
    cache_size: CacheSize = "",
    no_control: NoControl = False,  # noqa: FBT002
    renumber: Renumber = False,  # noqa: FBT002
) -> None:
    """Mount the file system.

    Returns when the mount is usable. A dead mount at the same path is replaced. A mount by a
    non-root user is private to that user unless /etc/fuse.conf contains user_allow_other.
    """
    view = View(
        read_only=read_only,
        root_squash=root_squash,
        noatime=noatime,
        suid=suid,
        dev=dev,
        subdir=subdir,
        exclusive=exclusive,
        cache=CacheSettings.parse(cache_dir, cache_size),
        no_control=no_control,
        renumber=renumber,
    )
    check_options(view, binding)
    startup = _startup(wait, take_over=take_over)
    if take_over and (not foreground or binding == "pyfuse3"):
        raise Refused("--take-over needs --foreground and the kernel binding; use cfs remount")
    if foreground:
        if not take_over and keeper.VARIABLE not in os.environ:
            take_over = _has_recovered(mountpoint, directory, view, binding, metrics)
        _serve(directory, mountpoint, view, binding, startup, take_over=take_over, metrics=metrics)
    else:
        start(mountpoint, directory, view, binding=binding, metrics=metrics, startup=startup)
        message = f"mounted {mountpoint}; 'cfs umount {mountpoint}' unmounts"
        if not others_allowed():
            message += "\nonly you can use it: /etc/fuse.conf does not contain user_allow_other"
        report("mounted", message, as_json=as_json, mountpoint=mountpoint, directory=directory)


def check_options(view: View, binding: str) -> None:
    """Raise Refused for options that cannot be applied together, or by this user."""
    if binding and binding not in BINDINGS:
        raise Refused(f"{binding} is not a FUSE binding; choose {' or '.join(BINDINGS)}")
    if view.exclusive and binding == "pyfuse3":
        raise Refused("--exclusive needs the kernel binding; omit --binding")
    if (view.suid or view.dev) and os.geteuid():
        raise Refused("only root can mount with --suid or --dev; omit them")


def check_configuration(directory: Path, mountpoint: Path, view: View) -> Configuration:
    """Return the client's configuration; raise ConfigurationError if it conflicts with `view`."""
    configuration = configuration_of(directory)
    view.cache.resolve(directory, configuration.client, resolved(mountpoint))
    return configuration


def _warn_of_local_locks(mountpoint: Path, binding: str, configuration: Configuration) -> None:
    if (binding or configuration.client.binding) == "pyfuse3":
        typer.echo(
            f"warning: with the pyfuse3 binding, locks on {mountpoint} do not exclude other "
            "mounts; use --binding kernel if programs share files through locks",
            err=True,
        )


def _startup(wait: str, *, take_over: bool) -> Startup:
    if take_over:
        if wait:
            raise Refused("--take-over does not wait for the cluster; omit --wait")
        return Startup(wait_s=0)
    startup = mount_options.startup_from_environment()
    if wait:
        return msgspec.structs.replace(startup, wait_s=mount_options.parse_wait(wait))
    return startup


def check_mountpoint(mountpoint: Path) -> None:
    """Raise Refused unless this is an empty directory or a dead mount."""
    if is_gone(mountpoint):
        return
    existing = mount_at(mountpoint)
    if existing is not None:
        raise Refused(f"{mountpoint} is a mount point already; choose another directory")
    if not mountpoint.is_dir():
        raise Refused(f"{mountpoint} is not a directory; create it first")
    try:
        empty = not any(mountpoint.iterdir())
    except PermissionError as error:
        raise Refused(
            f"no permission to mount on {mountpoint}; choose another directory"
        ) from error
    if not empty:
        raise Refused(f"{mountpoint} is not empty; choose an empty directory")


def _arguments(
    mountpoint: Path, directory: Path, view: View, binding: str, metrics: str
) -> list[str]:
    """Return the command line of a mount's daemon."""
    arguments = ["mount", "--foreground", "--dir", str(directory.absolute()), *view.words()]
    if binding:
        arguments += ["--binding", binding]
    if metrics:
        arguments += ["--metrics", metrics]
    return [*arguments, resolved(mountpoint)]


def _has_recovered(
    mountpoint: Path, directory: Path, view: View, binding: str, metrics: str
) -> bool:
    """Return whether this very mount has outlived its daemon, so that it need not be made again.

    Waits for a new daemon that is starting. Raises Refused if that has other options, or if there
    is none and the path cannot be mounted on.
    """
    revived, top = None, mount_at(mountpoint)
    if top is not None and keeper_of(mountpoint, directory) and not is_foreign(top, directory):
        await_revival(mountpoint, keeper.OUTAGE_S)
        revived = next(filter(was_revived, daemons(mountpoint)), None)
    if revived is None:
        check_mountpoint(mountpoint)
    elif revived.arguments != normalized(_arguments(mountpoint, directory, view, binding, metrics)):
        raise Refused(
            f"{mountpoint} has outlived its daemon, and is still mounted with other options; "
            f"'cfs umount {mountpoint}' unmounts it"
        )
    return revived is not None


def start(
    mountpoint: Path, directory: Path, view: View, *, binding: str = "", metrics: str = "",
    startup: Startup | None = None,
) -> None:  # fmt: skip
    """Mount in the background; the mount is usable on return. Raises Refused, ProcessError."""
    if _has_recovered(mountpoint, directory, view, binding, metrics):
        return
    arguments = _arguments(mountpoint, directory, view, binding, metrics)
    _warn_of_local_locks(mountpoint, binding, check_configuration(directory, mountpoint, view))
    point = resolved(mountpoint)
    output = directory / "log" / "mount.log"
    covers_dead_mount = device_of(point) is not None
    startup = startup or Startup()
    environment = {mount_options.VARIABLE: startup.encode()}
    pid = processes.start(arguments, directory, output, environment=environment)
    deadline = time.monotonic() + startup.wait_s + MOUNT_S
    hint_at = time.monotonic() + HINT_S if os.isatty(2) else math.inf
    while device_of(point) is None or probe_mount(Path(point), PROBE_TIMEOUT_S) != 0:
        if processes.running(directory) != pid:
            if not covers_dead_mount:
                clear_dead(mountpoint)
            raise processes.ProcessError(
                f"mounting {mountpoint} failed: {processes.last_line(output)}"
            )
        if time.monotonic() > deadline:
            processes.stop(directory, timeout_s=2)
            if not covers_dead_mount:
                clear_dead(mountpoint)
            raise processes.ProcessError(f"{mountpoint} was not mounted in time; see {output}")
        if time.monotonic() > hint_at:
            typer.echo(f"waiting up to {startup.wait_s} s for the cluster; see {output}", err=True)
            hint_at = math.inf
        time.sleep(0.05)


def _serve(
    directory: Path,
    mountpoint: Path,
    view: View,
    binding: str,
    startup: Startup,
    *,
    take_over: bool,
    metrics: str,
) -> None:
    from cfs.cli import mount_daemon  # noqa: PLC0415 - only the daemon runs a client

    configuration = check_configuration(directory, mountpoint, view)
    if not take_over:
        _warn_of_local_locks(mountpoint, binding, configuration)
    mount_daemon.serve(
        directory,
        resolved(mountpoint),
        view,
        startup,
        configuration=configuration,
        arguments=_arguments(mountpoint, directory, view, binding, metrics),
        binding=binding,
        take_over=take_over,
        metrics=metrics,
    )
