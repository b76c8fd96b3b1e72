"""Tells whether the kernel tries a system call again that is answered ESTALE.

It does for every call that begins with a path. Callers inside the kernel begin with what they have
looked up: mount(2) of an overlay makes its directories so, and the NFS server runs in threads of
the kernel's own. They give ESTALE on as an error.
"""

from __future__ import annotations

import os
from pathlib import Path

_MOUNTING = {429, 431, 432, 442}
"""move_mount, fsconfig, fsmount, mount_setattr: the same on every machine."""
_MOUNT = {
    "x86_64": 165,
    "aarch64": 40,
    "riscv64": 40,
    "loongarch64": 40,
    "ppc64le": 21,
    "s390x": 21,
}


def tries_again(task: int) -> bool:
    """Tell whether a thread that waits for an answer comes again after ESTALE.

    What cannot be seen from here is taken for a program like most.
    """
    directory = Path(f"/proc/{task}")
    try:
        if not (directory / "cmdline").read_bytes():
            return False  # a thread of the kernel
        number = (directory / "syscall").read_text().partition(" ")[0]
    except OSError:
        return True
    return not number.isdigit() or int(number) not in _MOUNTING | {_MOUNT.get(os.uname().machine)}
