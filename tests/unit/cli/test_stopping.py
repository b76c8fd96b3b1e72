"""A stopping node waits for local mounts of its cluster to finish flushing."""

import pytest
import trio
import trio.testing

from cfs.fs.node import processes, stopping
from cfs.fs.node.daemons import Daemon


def test_a_node_waits_only_for_flushing_mounts_of_its_own_cluster(tmp_path, monkeypatch):
    clusters = {"node": b"a", "storing": b"a", "in use": b"a", "another's": b"b", "ended": b"a"}
    pids = {tmp_path / name: pid for pid, name in enumerate(clusters, 10)}
    daemons = [
        Daemon(pid=pid, mountpoint="/m", directory=directory, arguments=[])
        for directory, pid in pids.items()
        if directory.name != "node"
    ]
    ends = 0.0

    def alive(pid):
        return pid != pids[tmp_path / "ended"] and (
            pid != pids[tmp_path / "storing"] or trio.current_time() < ends
        )

    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)  # the mock clock ignores threads
    monkeypatch.setattr(stopping, "all_daemons", lambda: daemons)
    monkeypatch.setattr(stopping, "_cluster", lambda directory: clusters[directory.name])
    monkeypatch.setattr(stopping, "is_connected", lambda pid: pid == pids[tmp_path / "in use"])
    monkeypatch.setattr(processes, "alive", alive)

    async def main():
        nonlocal daemons, ends
        ends = trio.current_time() + 30
        await stopping.wait_for_mounts(tmp_path / "node")
        assert ends <= trio.current_time() < ends + 2 * stopping._POLL_S
        ends = trio.current_time() + 1000
        began = trio.current_time()
        await stopping.wait_for_mounts(tmp_path / "node")
        assert trio.current_time() - began == pytest.approx(stopping.FLUSH_TIMEOUT_S)
        began, daemons = (
            trio.current_time(),
            [d for d in daemons if d.directory.name == "another's"],
        )
        await stopping.wait_for_mounts(tmp_path / "node")
        assert trio.current_time() == began

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
