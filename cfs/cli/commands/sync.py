"""`cfs sync`: make the changes on a mount durable."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.location import ImpliedByPath
from cfs.cli.mount_control import open_control
from cfs.cli.output.report import Json, report
from cfs.core.errors import Refused


def sync(
    path: Annotated[
        Path, typer.Argument(help="A file, or any directory to sync its entire mount.", parser=Path)
    ],
    as_json: Json = False,  # noqa: FBT002
    _cluster: ImpliedByPath = None,
) -> None:
    """Flush a mount or a file to durable storage.

    Use this instead of sync(1) or syncfs(2), which the kernel does not pass on to FUSE. It copies
    nothing: for that, see "Migrate data into CFS" in the manual.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except OSError as error:
        if error.errno == errno.ENOTCONN:
            raise Refused(
                f"{path} is on a dead mount: its daemon has exited; mount it again with 'cfs mount'"
            ) from error
        raise Refused(f"{path}: {os.strerror(error.errno or 0)}") from error
    try:
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.fsync(descriptor)
        else:
            with open_control(path) as mount:
                mount.sync()
    except OSError as error:
        raise Refused(f"{path} could not be made durable: {error.strerror}; see its log") from error
    finally:
        os.close(descriptor)
    report("synced", "", as_json=as_json, path=path)
