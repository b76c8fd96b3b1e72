"""The sharing workloads of `cfs bench` on a local directory, and with mounts that misbehave."""

import os
import signal
from dataclasses import dataclass
from pathlib import Path

import pytest

from cfs.core.api.insight import Traffic
from cfs.fs.readiness import sharing
from cfs.fs.readiness.benchmark import Options
from cfs.fs.readiness.participants import Participant, WrongResultError, run_together
from cfs.fs.readiness.sharing_workloads import WORKLOADS

OPTIONS = Options(blocks=4, files=12, seconds=0.02, jobs=1)


@dataclass
class LocalMount:
    directory: Path
    readings: list | None = None

    def settle(self):
        return self.readings.pop(0) if self.readings else None


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("cfs.fs.readiness.sharing_workloads.LIST_PAUSE_S", 0.01)


@pytest.mark.parametrize("count", [2, 8])
@pytest.mark.parametrize("name", WORKLOADS)
def test_a_local_directory_gives_right_results(tmp_path, name, count):
    result = sharing.measure(name, [LocalMount(tmp_path)] * count, OPTIONS, coherent=True)
    assert (result.outcome, result.error, result.cost) == ("ok", "", None)
    assert result.operations == sum(one.operations for one in result.participants) > 0
    assert sum(one.share for one in result.participants) == pytest.approx(len(result.participants))
    assert (result.watcher is not None) == name.startswith("watched")


@pytest.mark.parametrize("damage", ["zeroed", "truncated"])
@pytest.mark.parametrize("name", WORKLOADS)
def test_every_workload_notices_wrong_data(tmp_path, name, damage):
    views = [tmp_path / "first", tmp_path / "first"]
    views[0].mkdir()
    if name == "handoff":  # it reads each file at once, so only a stale view can fail it
        views[1] = tmp_path
    plan = WORKLOADS[name](views, OPTIONS)
    counts = [timing.operations for timing in run_together(plan.participants)] if plan.check else []
    for path in tmp_path.rglob("*"):
        if path.is_file():
            data = path.read_bytes()
            path.write_bytes(bytes(len(data)) if damage == "zeroed" else data[:-1])
    with pytest.raises(WrongResultError):
        plan.check(counts) if plan.check else run_together(plan.participants)


def test_a_lost_update_is_a_wrong_result_and_an_error_is_a_failure(tmp_path):
    class Forgetful(LocalMount):
        def settle(self):
            (tmp_path / "locked_counter" / "counter").write_bytes(bytes(8))

    lost = sharing.measure("locked_counter", [Forgetful(tmp_path)] * 2, OPTIONS, coherent=True)
    assert (lost.outcome, lost.operations_per_s) == ("wrong result", 0)
    assert lost.error.startswith("the counter is 0 after")
    mounts = [LocalMount(tmp_path), LocalMount(tmp_path / "absent")]
    assert sharing.measure("handoff", mounts, OPTIONS, coherent=True).outcome == "failed"


def test_requests_of_the_mounts_add_up_but_commits_are_counted_once(tmp_path):
    def cost(name, last):
        first = [traffic(10, 1, 100), traffic(18, 3, 110)]
        mounts = [LocalMount(tmp_path, first), LocalMount(tmp_path, [traffic(5, 0, 100), last])]
        return sharing.measure(name, mounts, OPTIONS, coherent=True).cost

    def traffic(lookups, recalls, commits):
        return Traffic(requests={"meta.lookup": lookups}, recalls=recalls, commits=commits)

    assert cost("shared_file", traffic(9, 4, 112)) == sharing.Cost(
        rpcs=3, recalls=1.5, commits=3, rpcs_by_method={"meta.lookup": 3}
    )
    assert cost("dataset_read", traffic(1, 0, 112)) is None, "the second mount was restarted"


def test_a_killed_participant_fails_the_workload_and_ends_the_others():
    def die():
        os.kill(os.getpid(), signal.SIGKILL)
        yield

    def wait():
        signal.pause()
        yield

    with pytest.raises(ChildProcessError):
        run_together([Participant(mount=0, steps=die()), Participant(mount=1, steps=wait())])
