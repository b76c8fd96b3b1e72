"""Configures Hypothesis to draw the same examples on every run, without timing checks.

`HYPOTHESIS_SEARCH=1` lets it look further, for a developer who hunts.

Tests inside one process run on virtual time (`idle_clock.py`).

No test finds a cluster that was there before, such as that of `make up` or one in /var/lib/cfs.
"""

import fcntl
import gc
import os
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import settings

from cfs.fs.kv import lmdb_store
from cfs.fs.meta.mirror import copies
from cfs.fs.node import discovery
from cfs.fs.node.process import GC_THRESHOLDS
from tests import idle_clock, old_levels, work_queue
from tests.old_levels import pytest_runtest_call  # noqa: F401 - a hook
from tools.ci.results import pytest_runtest_logreport  # noqa: F401 - a hook

IN_PROCESS_TESTS = ("tests/unit/", "tests/contract/", "tests/model/")

settings.register_profile("seeded", derandomize=True, deadline=None)
settings.register_profile("search", deadline=None)
settings.load_profile("search" if os.environ.get("HYPOTHESIS_SEARCH") else "seeded")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let only one worker compile a new test module and its assertions; the others load that."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


def pytest_itemcollected(item):
    """Keep the rotation's tests out of every run that leaves out `acceptance`."""
    if item.get_closest_marker("rotation"):
        item.add_marker(pytest.mark.acceptance)


def pytest_collection_finish():
    gc.freeze()  # or every full collection would visit all modules and tests, for a second
    gc.set_threshold(*GC_THRESHOLDS)


def pytest_xdist_auto_num_workers():
    return work_queue.worker_count()


def pytest_xdist_make_scheduler(config, log):
    return work_queue.TwoEndedQueue(config, log)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    old_levels.RECORD.clear()
    if hasattr(item.config, "workerinput"):
        work_queue.set_priority(item.nodeid)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    if not item.nodeid.startswith(IN_PROCESS_TESTS):
        return (yield)
    with (
        idle_clock.as_default(),
        # These waits for a thread or a process are on the real clock.
        mock.patch.multiple(copies, STALL_S=idle_clock.HANG_S, LAST_STALL_S=2 * idle_clock.HANG_S),
        mock.patch.object(lmdb_store, "STARTUP_WAIT_S", idle_clock.HANG_S),
    ):
        return (yield)


def pytest_configure():
    old_levels.install()
    os.environ.pop(discovery.VARIABLE, None)
    top = Path(__file__).parents[1]
    places = (discovery.STATE, top / discovery.STATE, *discovery.remembered(), *discovery.MACHINE)
    found = {i.member.cluster_id.hex() for place in places for i in discovery.identities(place)}
    if found:
        listed = os.environ.get(discovery.EXCLUDE_VARIABLE, "")
        os.environ[discovery.EXCLUDE_VARIABLE] = ",".join((*sorted(found), listed))
