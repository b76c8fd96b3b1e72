"""Measures the CPU time of an operation, on the whole machine, in CFS and in its event loop.

The machine's total includes the client, the servers, the kernel and the load generator, so it
compares systems whatever their processes. It is only meaningful on an otherwise idle machine. The
time of a CFS cluster's own processes depends less on what else runs.
"""

from __future__ import annotations

import os
import time
from pathlib import Path


def own_cpu_s(pid):
    """Return the CPU time of a process's threads, which is not rounded to ticks."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock id of clock_getcpuclockid(3) on Linux


class CpuMeter:
    """Counts CPU time from its creation. `pid` is a CFS mount daemon, or 0.

    `nodes` are the process ids of the whole cluster.
    """

    def __init__(self, pid=0, nodes=()):
        self._pid, self._nodes = pid, nodes
        self._began = self._seconds()

    def per_operation(self, count):
        """Return the microseconds per operation, under the keys `machine`, `cluster` and `loop`."""
        return {key: (now - self._began[key]) * 1e6 / count for key, now in self._seconds().items()}

    def _seconds(self):
        fields = Path("/proc/stat").read_text().split()
        user, nice, system, _idle, _iowait, irq, softirq = map(int, fields[1:8])
        seconds = {"machine": (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")}
        if self._pid:
            main_thread = Path(f"/proc/{self._pid}/task/{self._pid}/schedstat")
            seconds["loop"] = int(main_thread.read_text().split()[0]) / 1e9
        if self._nodes:
            seconds["cluster"] = sum(map(own_cpu_s, self._nodes))
        return seconds
