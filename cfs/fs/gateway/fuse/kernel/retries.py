"""Detects whether the kernel retries a system call that fails with ESTALE.

The kernel retries every call that starts from a path. In-kernel callers start from entries that
they have already looked up, and report ESTALE as an error. Examples are overlayfs, which creates
its directories during mount(2), and the NFS server, which runs in kernel threads.
"""

from __future__ import annotations

import os
from pathlib import Path

_MOUNTING = {429, 431, 432, 442}
"""System call numbers of move_mount, fsconfig, fsmount and mount_setattr on all CPUs."""
_MOUNT = {
    "x86_64": 165,
    "aarch64": 40,
    "riscv64": 40,
    "loongarch64": 40,
    "ppc64le": 21,
    "s390x": 21,
}


def retries_estale(task: int) -> bool:
    """Return whether a thread that is blocked in a FUSE request retries after ESTALE.

    A thread that cannot be inspected is assumed to be an ordinary program.
    """
    directory = Path(f"/proc/{task}")
    try:
        if not (directory / "cmdline").read_bytes():
            return False  # a kernel thread
        number = (directory / "syscall").read_text().partition(" ")[0]
    except OSError:
        return True
    return not number.isdigit() or int(number) not in _MOUNTING | {_MOUNT.get(os.uname().machine)}
