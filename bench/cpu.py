"""Measures the CPU time of an operation, on the whole machine and in a mount's event loop.

The machine's total includes the client, the servers, the kernel and the load generator, so it
compares systems whatever their processes. It is only meaningful on an otherwise idle machine.
"""

from __future__ import annotations

import os
from pathlib import Path


class CpuMeter:
    """Counts CPU time from its creation. `pid` is a CFS mount daemon, or 0."""

    def __init__(self, pid=0):
        self._pid = pid
        self._began = self._seconds()

    def per_operation(self, count):
        """Return the microseconds per operation, under the keys `machine` and `loop`."""
        return {key: (now - self._began[key]) * 1e6 / count for key, now in self._seconds().items()}

    def _seconds(self):
        fields = Path("/proc/stat").read_text().split()
        user, nice, system, _idle, _iowait, irq, softirq = map(int, fields[1:8])
        seconds = {"machine": (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")}
        if self._pid:
            main_thread = Path(f"/proc/{self._pid}/task/{self._pid}/schedstat")
            seconds["loop"] = int(main_thread.read_text().split()[0]) / 1e9
        return seconds
