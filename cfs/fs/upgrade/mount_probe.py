"""Tries a new version's mount daemon on a private mount point, before it gets a live mount.

Other machines stand in for a broken node, but nothing stands in for a broken mount daemon: its
errors reach programs. So the new daemon must first list the root directory and store and read an
unnamed file. The I/O runs in a child process, so that a hung daemon cannot block the agent.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

from cfs.fs.gateway import supervisor
from cfs.fs.gateway.fuse.mount_table import mount_at
from cfs.fs.node.configuration import FILE_NAME, Configuration, load, write_configuration
from cfs.fs.node.processes import ProcessError, last_line
from cfs.fs.upgrade.programs import QUICK_S, module_command, run

SCRATCH = Path("/run/cfs-upgrade")
MOUNT_POINT = SCRATCH / "mount"
FILE_BYTES = 1 << 20
"""The size of the file that is written to test a new release's mount daemon.

Large enough to reach the storage nodes.
"""
POLL_S = 0.1
_CANNOT_CREATE = (errno.EROFS, errno.EPERM, errno.ENOSPC, errno.EDQUOT, errno.EOPNOTSUPP)
"""The errors from creating a test file that do not indicate a faulty mount daemon.

Their causes are a secondary site, an immutable or full root, or an older kernel.
"""


def probe(program: Path, client: Path, timeout_s: float) -> None:
    """Test a release's mount daemon by doing I/O on a private mount. Raises ProcessError.

    Mounts with `program` and the identity in `client`.
    """
    directory, log = SCRATCH / "client", SCRATCH / "mount.log"
    SCRATCH.mkdir(mode=0o700, exist_ok=True)
    _clean_up(directory)
    MOUNT_POINT.mkdir(exist_ok=True)
    shutil.copytree(client / "identity", directory / "identity")
    shutil.copyfile(client / "map", directory / "map")
    settings = load(client / FILE_NAME)
    write_configuration(directory, Configuration(node=settings.node, client=settings.client))
    deadline = time.monotonic() + timeout_s
    daemon = _start([program, "mount", "--foreground", "--dir", directory, MOUNT_POINT], log)
    try:
        while mount_at(str(MOUNT_POINT)) is None:
            if daemon.poll() is not None or time.monotonic() > deadline:
                raise ProcessError(f"a test mount did not start: {last_line(log)}")
            time.sleep(POLL_S)
        output = SCRATCH / "probe.log"
        if _start([*module_command(__name__)], output).wait(deadline - time.monotonic()):
            raise ProcessError(f"a test mount failed: {last_line(output)}; see {log} there")
    except subprocess.TimeoutExpired:
        raise ProcessError(f"a test mount did not respond; see {log} there") from None
    finally:
        daemon.terminate()  # an orderly exit releases its leases, which others would wait for
        with contextlib.suppress(subprocess.TimeoutExpired):
            daemon.wait(QUICK_S)
        daemon.kill()
        _clean_up(directory)


def exercise(root: Path) -> None:
    """List a directory, and write and read an unnamed file in it. Raises OSError."""
    os.statvfs(root)
    with os.scandir(root) as entries:
        next(entries, None)
    data = os.urandom(FILE_BYTES)
    try:
        descriptor = os.open(root, os.O_TMPFILE | os.O_RDWR, 0o600)
    except OSError as error:
        if error.errno in _CANNOT_CREATE:
            return
        raise
    with os.fdopen(descriptor, "r+b") as file:
        file.write(data)
        file.flush()
        os.fsync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        file.seek(0)
        if file.read() != data:
            raise OSError(errno.EIO, "a file returned other data than was written")


def _start(command: list[str | Path], log: Path) -> subprocess.Popen[bytes]:
    environment = {name: value for name, value in os.environ.items() if name != supervisor.VARIABLE}
    with log.open("wb") as output:
        return subprocess.Popen(  # noqa: S603 - a verified program
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment
        )


def _clean_up(directory: Path) -> None:
    if mount_at(str(MOUNT_POINT)) is not None:
        run("umount", "--lazy", "--internal-only", "--no-canonicalize", MOUNT_POINT)
    shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    try:
        exercise(MOUNT_POINT)
    except OSError as failure:
        sys.exit(failure.strerror)
