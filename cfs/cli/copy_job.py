"""Starts and follows the tree copy job of `cfs snapshot restore` and `cfs clone`.

The request goes through the mount, so the caller needs only ordinary file permissions. The job runs
in the cluster, and the command only watches it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.commands.jobs import follow_on
from cfs.cli.mount_control import handle_of, open_control
from cfs.cli.mounted import MountedPath
from cfs.cli.output.report import report
from cfs.core.errors import Refused
from cfs.fs.display.escaping import stored_path
from cfs.fs.gateway.fuse.control_requests import ControlRequest
from cfs.fs.node.quantity import optional_rate

Rate = Annotated[
    str,
    typer.Option("--max-rate", help="Limit on metadata written per second; 1M is about 250 files."),
]


def run_copy_job(
    source: MountedPath,
    target: MountedPath,
    *,
    restore: bool,
    remove: bool,
    rate: str,
    as_json: bool,
    detach: bool,
    check: Callable[[Path, int], None] = lambda _path, _descriptor: None,
) -> None:
    """Start a tree copy job, or attach to the running one, and follow it. Raises Refused.

    `check` gets the directory that is opened for the job, which is the target or its parent.
    """
    name = b"" if target.path == target.root else os.fsencode(target.path.name)
    directory = target.path.parent if name else target.path
    if not os.access(directory, os.R_OK) and target.path.is_dir():
        directory, name = target.path, b""
    request = ControlRequest(
        source=os.fsencode(source.served),
        handle=handle_of(source.path),
        name=name,
        path=stored_path(target.inside),
        restore=restore,
        remove=remove,
        rate=optional_rate(rate),
    )
    with open_control(directory) as mount:
        check(directory, mount.descriptor)
        mount.flush()
        number = mount.call(request)["id"]
        if not detach:
            job = follow_on(mount, number, as_json=as_json)
            for lost in (job.result or {}).get("lost_classes", ()):
                message = (
                    f"restored directories had the storage class {lost}, which no longer exists"
                )
                report("class_not_restored", message, as_json=as_json, storage_class=lost)
            if unreadable := (job.result or {}).get("unreadable"):
                raise Refused(
                    f"{target.path}: files whose data in the snapshot is damaged were left as they "
                    f"are ({unreadable}); cfs snapshot diff lists them. Run cfs admin repair and "
                    "then this command again, or restore another snapshot"
                )
            if locked := (job.result or {}).get("locked"):
                raise Refused(
                    f"{target.path}: files under Object Lock were left as they are ({locked}); "
                    "everything else is done. Run the command again when their locks have ended"
                )
        else:
            message = (
                f"job {number} started; follow it with: cfs admin job attach {number} --on "
                f"{directory}"
            )
            report("started", message, as_json=as_json, id=number)
