"""One queue of test modules for all workers of `pytest -n`, for `make test` and `make acceptance`.

Tests of real clusters mostly wait, and miss their deadlines if too many of them compete for a core.
All other tests only compute. So there are two workers for each core. Half of them take from the
front of the queue, where the cluster tests are. The others take from the back, and run at a low
priority on the time that the clusters leave. Each end starts with its longest work, so the workers
meet at the shortest modules, and finish together.
"""

import os

from xdist.scheduler import LoadScopeScheduling

from tests.system.sharing import position

CLUSTER_TESTS = ("tests/system/", "tests/upgrade/", "tests/guests/")
LONG_COMPUTATIONS = ("tests/static/", "tests/sim/", "tests/crash/", "tests/model/")
SHARED_CLUSTER = "tests/system/*"
"""The unit of the modules that share a cluster."""
GUESTS = "tests/guests/*"
"""The unit of the guests, which share the packages that their worker builds."""
CORES_MAX = 8
"""More workers would only wait for the longest module."""
NICENESS = 15


def worker_count():
    return 2 * min(len(os.sched_getaffinity(0)), CORES_MAX)


def set_priority(test):
    """Let this worker yield to the clusters of others, unless it is about to test a cluster."""
    if os.geteuid() == 0:  # other users cannot raise a priority again, and run no clusters
        os.setpriority(os.PRIO_PROCESS, 0, 0 if test.startswith(CLUSTER_TESTS) else NICENESS)


def unit_of(test):
    """Return the name of the tests that must run in order on one worker, together with `test`."""
    module = test.partition("::")[0]
    if module.startswith("tests/guests/"):
        return GUESTS
    return SHARED_CLUSTER if position(module) >= 0 else module


def ordered(sizes):
    """Order units of work, given with their numbers of tests, from the front of the queue."""

    def key(unit):
        if unit.startswith(CLUSTER_TESTS):
            return 0, unit not in (SHARED_CLUSTER, GUESTS), -sizes[unit]
        long = [-rank for rank, path in enumerate(LONG_COMPUTATIONS) if unit.startswith(path)]
        return (2, long[0], sizes[unit]) if long else (1, 0, sizes[unit])

    return sorted(sizes, key=key)


class TwoEndedQueue(LoadScopeScheduling):
    """Gives every second worker its next unit from the back of the queue."""

    def _split_scope(self, nodeid):
        return unit_of(nodeid)

    def _assign_work_unit(self, node):
        units = ordered({unit: len(tests) for unit, tests in self.workqueue.items()})
        self.workqueue.move_to_end(units[-1 if self.nodes.index(node) % 2 else 0], last=False)
        super()._assign_work_unit(node)
