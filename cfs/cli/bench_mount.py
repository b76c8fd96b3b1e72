"""Syncs a mount for the sharing workloads of `cfs bench`, and reads its counters."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from cfs.cli.mount_control import open_control
from cfs.core.api.insight import Traffic
from cfs.core.errors import Refused
from cfs.fs.gateway.fuse.control_requests import ControlRequest
from cfs.fs.node.discovery import mount_of


class BenchMount:
    """A directory on a mount of any file system; see `cfs.fs.readiness.sharing.Mount`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.is_cfs = mount_of(directory) is not None

    def settle(self) -> Traffic | None:
        with open_control(self.directory) as control:
            if not self.is_cfs:
                control.flush()
                return None
            control.sync()
            with suppress(Refused):  # a mount with --no-control
                reply = control.call(ControlRequest(sync=True, traffic=True))
                return msgspec.convert(reply.get("traffic"), Traffic | None)
        return None
