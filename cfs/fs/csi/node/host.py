"""A mount host: the process that runs a node's mount daemons in its container.

    python -m cfs.fs.csi.node.host SETTINGS_AS_JSON

A node has one in the mount pod and a standby in the plugin's pod, and two of each during an
upgrade. The newest host that is no standby leads, or else the newest standby. All must share the
node's pid namespace, and see the state directory at the same path.

At SIGTERM a host gives up the lead, and stays until its mounts have been taken over.
"""

from __future__ import annotations

import contextlib
import math
import signal
import sys
import threading
import time
from pathlib import Path

import msgspec

from cfs.fs.csi.node.shared_mount import TICK_S, MountHostOptions, SharedMount
from cfs.fs.csi.node.state import NodeState, VolumeState, is_locked, try_lock
from cfs.fs.gateway.fuse import mount_table
from cfs.net.log import LOG

SUCCESSOR_S = 10.0
"""How long a terminated host keeps the lead, which spares a handover if a successor comes."""
LEAVE_S = 240.0
"""How long it waits for a host to take a used mount. The chart allows it 60 s more to store."""


class MountHost:
    """One host. Each shared mount has a thread, which calls `leads` and `must_end`."""

    def __init__(self, settings: MountHostOptions) -> None:
        self.settings = settings
        self.name = f"{int(not settings.standby)}-{time.monotonic_ns():020}"
        self._state = NodeState(Path(settings.state))
        self._mounts: dict[str, tuple[SharedMount, threading.Thread]] = {}
        self._terminated_at = math.inf

    def leads(self) -> bool:
        """Return whether this host should run the daemons."""
        return self._leader() == self.name

    def must_end(self, *, used: bool) -> bool:
        """Return whether a mount must end now, because no other host takes it over."""
        waited_s = time.monotonic() - self._terminated_at
        return waited_s > LEAVE_S or (not used and waited_s > 0 and not self._leader())

    def run(self) -> None:
        """Serve until a signal has come, and no mount depends on this process."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._terminate)
        with contextlib.ExitStack() as candidacy:
            self._stand(candidacy)
            LOG.info("process_start", role="csi-mounts", standby=self.settings.standby)
            self._follow_volumes(self._left_mounted())
            is_ready = not self.settings.ready_file
            while True:
                time.sleep(TICK_S)
                self._follow_volumes([v for v in self._state.volumes() if v.is_wanted()])
                mounts = [mount for mount, _ in self._mounts.values()]
                if not is_ready and (is_ready := all(mount.is_settled for mount in mounts)):
                    Path(self.settings.ready_file).touch()
                waited_s = time.monotonic() - self._terminated_at
                if waited_s > (0 if self.settings.standby else SUCCESSOR_S):
                    candidacy.close()
                if waited_s > 0 and not any(mount.is_here for mount in mounts):
                    return

    def _terminate(self, _number: int, _frame: object) -> None:
        self._terminated_at = min(self._terminated_at, time.monotonic())

    def _stand(self, candidacy: contextlib.ExitStack) -> None:
        """Become a candidate for the lead, and remove the files of dead hosts."""
        hidden, own = self._state.hosts / f".{self.name}", self._state.hosts / self.name
        candidacy.enter_context(try_lock(hidden))
        hidden.replace(own)
        candidacy.callback(own.unlink, missing_ok=True)
        for path in self._candidates():
            if not is_locked(path):
                path.unlink(missing_ok=True)

    def _candidates(self) -> list[Path]:
        return [path for path in self._state.hosts.iterdir() if not path.name.startswith(".")]

    def _leader(self) -> str:
        return max((path.name for path in self._candidates() if is_locked(path)), default="")

    def _left_mounted(self) -> list[VolumeState]:
        return [volume for volume in self._state.volumes() if mount_table.stack(volume.mountpoint)]

    def _follow_volumes(self, volumes: list[VolumeState]) -> None:
        self._mounts = {name: pair for name, pair in self._mounts.items() if pair[1].is_alive()}
        for volume in volumes:
            if volume.name not in self._mounts:
                mount = SharedMount(self, volume)
                thread = threading.Thread(target=mount.run, name=volume.name, daemon=True)
                thread.start()
                self._mounts[volume.name] = mount, thread


if __name__ == "__main__":
    LOG.print_without_structlog()
    try:
        MountHost(msgspec.json.decode(sys.argv[1], type=MountHostOptions)).run()
    except OSError as error:
        sys.exit(f"cfs: {error}")
