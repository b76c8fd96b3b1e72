"""`cfs mount-helper`: `cfs mount` in the syntax of mount(8), which runs it as /sbin/mount.cfs."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli import mount_options
from cfs.cli.commands import mount
from cfs.cli.mount_options import Options
from cfs.core.errors import Refused
from cfs.fs.gateway.fuse.attachment import others_allowed
from cfs.fs.gateway.fuse.mount_table import mount_at, resolved, stack
from cfs.fs.node.cache_settings import CacheSettings
from cfs.fs.node.control_groups import unit_of
from cfs.fs.node.daemons import daemons, is_connected, is_foreign
from cfs.fs.node.discovery import client_in
from cfs.fs.node.processes import ProcessError


def mount_helper(
    source: Annotated[str, typer.Argument(help="Directory of the client.")],
    mountpoint: Annotated[Path, typer.Argument(help="An empty directory.", parser=Path)],
    options: Annotated[
        list[str] | None, typer.Option("-o", help="Mount options, separated by commas.")
    ] = None,
    fake: Annotated[  # noqa: FBT002
        bool, typer.Option("-f", help="Check the arguments, but do not mount.")
    ] = False,
    sloppy: Annotated[  # noqa: FBT002
        bool, typer.Option("-s", help="Warn of unsupported options instead of failing.")
    ] = False,
    verbose: Annotated[bool, typer.Option("-v", help="Print the options, too.")] = False,  # noqa: FBT002
    _no_mtab: Annotated[  # noqa: FBT002
        bool, typer.Option("-n", help="Do not write /etc/mtab; CFS never does.")
    ] = False,
    _kind: Annotated[str, typer.Option("-t", help="The type that selected this helper.")] = "",
    namespace: Annotated[str, typer.Option("-N", hidden=True)] = "",
) -> None:
    """Mount from fstab or mount -t cfs (run by /sbin/mount.cfs).

    The options ro, root_squash, noatime, allow_suid, allow_dev, exclusive, nocontrol,
    renumber_inodes, subdir=PATH, cache_dir=PATH, cache_size=SIZE, binding=NAME, metrics=HOST:PORT
    and wait=SECONDS are those of cfs mount. The kernel enforces noexec and nosymfollow. With seal,
    the directory below the mount is made immutable, so that nothing is written to the local disk
    while the mount is absent; it is the default when systemd mounts, and noseal turns it off.

    Their opposites and the options of mount itself (_netdev, nofail, noauto,
    x-*) are accepted. Any other option is refused, including sync, dirsync and
    strictatime.
    """
    if namespace:
        raise Refused(
            f"CFS cannot mount into the namespace {namespace}; run mount there with nsenter"
        )
    text = ",".join(options or ())
    by_systemd = unit_of(os.getpid()).endswith(".mount")
    parsed = mount_options.parse(text, sloppy=sloppy, seal=by_systemd, others=others_allowed())
    for option in parsed.ignored:
        typer.echo(f"mount.cfs: ignoring the unsupported option {option}", err=True)
    if parsed.remount:
        _check_remount(mountpoint, text, parsed)
        if not fake:
            _remount(mountpoint, text, parsed)
        return
    directory = client_in(Path(source))
    if _is_mounted(directory, mountpoint):
        # `mount -a` cannot tell: the kernel's name of the mount is not the directory
        typer.echo(f"mount.cfs: {mountpoint} is mounted already", err=True)
        return
    mount.check_options(parsed.view, parsed.binding)
    if fake:
        mount.check_configuration(directory, mountpoint, parsed.view)
        return
    mount.start(
        mountpoint,
        directory,
        parsed.view,
        binding=parsed.binding,
        metrics=parsed.metrics,
        startup=parsed.startup,
    )
    typer.echo(f"mounted {mountpoint}" + (f" from {directory} ({text})" if verbose else ""))


def _is_mounted(directory: Path, mountpoint: Path) -> bool:
    return any(not is_foreign(each, directory) for each in stack(mountpoint)) and any(
        daemon.directory == Path(resolved(directory)) and is_connected(daemon.pid)
        for daemon in daemons(mountpoint)
    )


def _check_remount(mountpoint: Path, text: str, wanted: Options) -> None:
    """Refuse a remount that changes a daemon option, since it only reaches the kernel.

    An option that is left out stays as it is.
    """
    serving = daemons(mountpoint)
    if not serving:
        return  # a bind mount, or a dead one: there are only the kernel's flags
    daemon, view = serving[0], wanted.view
    subdir = daemon.value("--subdir")
    negated = mount_options.parse(f"root_squash,noatime,nocontrol,{text}", sloppy=True).view
    cache = CacheSettings.parse(daemon.value("--cache-dir"), daemon.value("--cache-size"))
    changed = {
        "no_root_squash": not negated.root_squash and daemon.has("--root-squash"),
        "relatime": not negated.noatime and daemon.has("--noatime"),
        "rw": not view.read_only and daemon.has("--read-only"),
        "root_squash": view.root_squash and not daemon.has("--root-squash"),
        "noatime": view.noatime and not daemon.has("--noatime"),
        "exclusive": view.exclusive and not daemon.has("--exclusive"),
        "control": not negated.no_control and daemon.has("--no-control"),
        "nocontrol": view.no_control and not daemon.has("--no-control"),
        "renumber_inodes": view.renumber and not daemon.has("--renumber-inodes"),
        "subdir": bool(view.subdir) and view.subdir.strip("/") != subdir.strip("/"),
        "cache_dir": view.cache.directory not in {"", cache.directory},
        "cache_size": view.cache.bytes_max not in {0, cache.bytes_max},
        "binding": wanted.binding not in {"", daemon.value("--binding")},
        "metrics": wanted.metrics not in {"", daemon.value("--metrics")},
    }
    if refused := [name for name, differs in changed.items() if differs]:
        raise Refused(
            f"a remount of {mountpoint} cannot apply {', '.join(refused)}; unmount it and mount "
            "it again"
        )


def _remount(mountpoint: Path, text: str, wanted: Options) -> None:
    kept = ",".join(option for option in text.split(",") if option not in wanted.ignored)
    # mount(8) would clear these two flags if a line of fstab does not name them.
    now = mount_at(mountpoint)
    allowed = [name for name in ("suid", "dev") if now and f"no{name}" not in now.flags]
    view = mount_options.parse(",".join([*allowed, kept]), sloppy=True).view
    kept += f",{'suid' if view.suid else 'nosuid'},{'dev' if view.dev else 'nodev'}"
    command = ["mount", "--internal-only", "-o", kept, "--", str(mountpoint)]
    done = subprocess.run(command, check=False, capture_output=True, text=True, errors="replace")  # noqa: S603
    if done.returncode:
        raise ProcessError(f"remounting {mountpoint} failed: {done.stderr.strip()}")
