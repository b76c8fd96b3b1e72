"""Notifications to systemd from a process that it started as a service: sd_notify(3).

Without `NOTIFY_SOCKET` in the environment nothing is sent.
"""

from __future__ import annotations

import contextlib
import os
import socket

VARIABLE = "NOTIFY_SOCKET"
BACKGROUND = "CFS_BACKGROUND"
"""Environment variable that marks a child of a `cfs` command, not the systemd service itself.

Its readiness is not the service's.
"""


def in_service() -> bool:
    """Return whether this process runs in a systemd service that accepts notifications."""
    return bool(os.environ.get(VARIABLE))


def notify_ready() -> None:
    """Report that the service has started, so that the units ordered after it may start."""
    if BACKGROUND not in os.environ:
        _notify("READY=1\nSTATUS=")


def notify_status(status: str) -> None:
    """Set the line that `systemctl status` shows."""
    if BACKGROUND not in os.environ:
        _notify(f"STATUS={' '.join(status.split())}")


def name_successor(pid: int) -> None:
    """Notify systemd that another process is now the unit's main process.

    Otherwise systemd would treat this process's exit as the end of the service, and unmount.
    """
    _notify(f"MAINPID={pid}")


def _notify(message: str) -> None:
    address = os.environ.get(VARIABLE, "")
    if not address:
        return
    if address.startswith("@"):  # the abstract namespace
        address = "\0" + address[1:]
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as to:
        to.sendto(os.fsencode(message), address)
