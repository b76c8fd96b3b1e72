"""Runs pytest with the plugin that records its results, and records what the plugin cannot."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from tools.acceptance import tree
from tools.acceptance.record import Attempt, Record
from tools.shell import TOP, BuildError

VARIABLE = "CFS_RECORDED_RUN"
"""The environment variable that passes a `Run` to the plugin."""
STOP = signal.SIGUSR2
"""Tells the plugin that the time is over. A background job would ignore SIGINT."""
STOP_ROUNDS, STOP_ROUND_S = 5, 60
"""Bound a teardown. Each round repeats the signal, because a test may wait for its threads."""
CLEARED = ("CFS_", "HYPOTHESIS_", "PYTEST_", "PYTHON")
"""The prefixes of variables that could weaken the tests, which the record would not show."""
KEPT = (
    "CFS_CTHON04",
    "CFS_EXCLUDE_CLUSTERS",
    "CFS_SHUFFLE",
    "CFS_SIM_MINUTES",
    "CFS_TEST_RESULTS",
    "PYTEST_DEBUG_TEMPROOT",
    "PYTEST_XDIST_AUTO_NUM_WORKERS",
    "PYTHONUNBUFFERED",
)


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """The work of one pytest process."""

    record: str
    tree: str
    targets: list[str]


def attempt(
    top: Path, run: Run, options: Sequence[str], *, is_full: bool, limit_s: float | None = None
) -> None:
    """Run the tests that `options` select; a limit applies only to a run without workers.

    Raises BuildError after Ctrl-C, if pytest had to be killed, or if the tree changes meanwhile.
    """
    if cleared := [name for name in os.environ if name.startswith(CLEARED) and name not in KEPT]:
        print(f"The tests run without {', '.join(cleared)}.", flush=True)
    environment = {
        **{name: value for name, value in os.environ.items() if name not in cleared},
        VARIABLE: msgspec.json.encode(run).decode(),
        "CFS_ALL_CASES": "1",
        "CFS_FULL_SIZE": "1" * is_full,
    }
    plugin = "-o", f"pythonpath={TOP}", "-p", "tools.acceptance.recorder"
    command = sys.executable, "-m", "pytest", *plugin, "--continue-on-collection-errors", *options
    before = Record(top, Path(run.record))
    process = subprocess.Popen(command, cwd=top, env=environment)  # noqa: S603 - no shell
    is_late = _wait(process, limit_s)
    after = Record(top, Path(run.record))
    _record_abnormal_end(run, before, after, process.returncode, is_late=is_late)
    if process.returncode == -signal.SIGKILL and is_late:
        raise BuildError("pytest did not stop and was killed; stop the clusters that it has left")
    if not tree.is_unchanged(top, run.tree):
        raise BuildError("the tree changed while the tests ran; see git status, and start again")


def _wait(process: subprocess.Popen[bytes], limit_s: float | None) -> bool:
    """Wait until pytest has ended, and return whether it exceeded the limit."""
    try:
        if _ends(process, limit_s):
            return False
        for _ in range(STOP_ROUNDS):
            process.send_signal(STOP)
            if _ends(process, STOP_ROUND_S):
                break
    except KeyboardInterrupt:  # the terminal has interrupted pytest too
        with contextlib.suppress(KeyboardInterrupt):
            _ends(process, STOP_ROUNDS * STOP_ROUND_S)
        raise BuildError("the run was interrupted; start it again to continue") from None
    finally:
        process.kill()
        process.wait()
    return True


def _ends(process: subprocess.Popen[bytes], limit_s: float | None) -> bool:
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(limit_s)
    return process.returncode is not None


def _record_abnormal_end(
    run: Run, before: Record, after: Record, code: int, *, is_late: bool
) -> None:
    """Record a failure if nothing explains a missing result or pytest's exit code."""
    new = {t: after.attempts(t)[len(before.attempts(t)) :] for t in run.targets}
    unstarted = [target for target in run.targets if not new[target]]
    if (is_late and unstarted) or any(a.failed or a.stopped for t in new for a in new[t]):
        return
    # While Python exits, it no longer handles the signal.
    for target in unstarted or (run.targets if code not in (0, -STOP) else ()):
        failed = (f"{target}: pytest ended abnormally, with exit code {code}",)
        after.append(
            Attempt(target=target, tree=run.tree, started=after.now(target), failed=failed)
        )
