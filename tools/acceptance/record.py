"""A record of test runs: one JSON line for each attempt at a module, never rewritten.

An attempt gets a line when it starts, and another when it ends, so a run that was killed shows too.
Attempts are ordered by their start, so the records of two branches can be joined. A last line that
was only partly written is dropped.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec

from tools.shell import BuildError


class Attempt(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One run of a module or directory."""

    target: str
    tree: str
    started: str
    seconds: int = 0
    passed: int = 0
    failed: tuple[str, ...] = ()
    gaps: tuple[str, ...] = ()
    """Each skipped test that the list of skips permits, with the reason."""
    stopped: bool = False
    """Whether the time of the rotation ended first. That is neither a pass nor a failure."""


class Record:
    """The attempts of a checkout."""

    def __init__(self, top: Path, name: Path) -> None:
        self._path = top / name
        self._attempts: dict[str, dict[str, Attempt]] = {}
        """By target and start time."""
        for number, line in enumerate(self._intact().splitlines(), 1):
            try:
                self._remember(msgspec.json.decode(line, type=Attempt))
            except msgspec.MsgspecError as error:
                raise BuildError(f"{name}:{number} is damaged ({error}); correct it") from None

    def append(self, attempt: Attempt) -> None:
        """Add an attempt, or the result of one that has started."""
        intact = self._intact()
        with self._path.open("ab") as file:
            file.truncate(len(intact))
            separator = b"\n" if intact and not intact.endswith(b"\n") else b""
            file.write(separator + msgspec.json.encode(attempt) + b"\n")
        self._remember(attempt)

    def now(self, target: str) -> str:
        """Return the start of a new attempt, which follows all others even if a clock was wrong."""
        starts = (datetime.fromisoformat(a.started) for a in self.attempts(target))
        later = (start.astimezone(UTC) + timedelta(microseconds=1) for start in starts)
        return max((datetime.now(UTC), *later)).isoformat()

    def attempts(self, target: str, tree: str | None = None) -> list[Attempt]:
        """Return the attempts at a target, on one tree or on all, oldest first."""
        by_start = sorted(self._attempts.get(target, {}).items())
        return [attempt for _, attempt in by_start if tree in (None, attempt.tree)]

    def results(self, target: str, tree: str | None = None) -> list[Attempt]:
        """Return the attempts that passed or failed."""
        return [a for a in self.attempts(target, tree) if a.failed or not a.stopped]

    def missing(self, targets: Iterable[str], tree: str) -> list[str]:
        """Return the targets that have no attempt on a tree, or whose last one there failed."""
        return [t for t in targets if not (tried := self.results(t, tree)) or tried[-1].failed]

    def summary(
        self, parts: dict[str, list[str]], tree: str | None = None, overdue: Collection[str] = ()
    ) -> str:
        """Return a line for each part, followed by its failures and gaps.

        With a tree, only its attempts count, and their failures before a pass show too.
        """
        lines = [line for part in parts for line in self._lines(part, parts[part], tree, overdue)]
        if tree:
            tried = [
                a for targets in parts.values() for t in targets for a in self.attempts(t, tree)
            ]
            lines.append(f"all attempts: in {_elapsed_minutes(tried):.0f} min")
        return "\n".join(lines)

    def _lines(
        self, part: str, targets: list[str], tree: str | None, overdue: Collection[str]
    ) -> list[str]:
        latest = [attempt for target in targets for attempt in self.attempts(target, tree)[-1:]]
        stopped = [f"  out of time: {attempt.target}" for attempt in latest if attempt.stopped]
        waiting = [f"  overdue: {target}" for target in targets if target in overdue]
        tried = [attempts for target in targets if (attempts := self.results(target, tree))]
        if not tried:
            return [f"{part}: {'incomplete' if stopped else 'not run'}", *stopped, *waiting]
        last = [attempts[-1] for attempts in tried]
        earlier = [attempt for attempts in tried for attempt in attempts[:-1] if tree]
        failed = [f"  failed: {name}" for attempt in last for name in attempt.failed]
        gaps = [f"  gap: {name}" for attempt in last for name in attempt.gaps]
        passed, minutes = sum(a.passed for a in last), _elapsed_minutes(last)
        is_complete = len(last) == len(targets) and not stopped and not waiting
        state = "failed" if failed else "passed" if is_complete else "incomplete"
        counts = f"{passed} passed, {len(failed)} failed, {len(gaps)} skipped in {minutes:.0f} min"
        age = "" if tree else f"; oldest result of {min(a.started for a in last)[:10]}"
        return [
            f"{part}: {state}; {counts}{age}",
            *failed,
            *(f"  failed earlier: {name}" for attempt in earlier for name in attempt.failed),
            *stopped,
            *waiting,
            *gaps,
        ]

    def _intact(self) -> bytes:
        """Return the file without a torn last line."""
        data = self._path.read_bytes() if self._path.exists() else b""
        lines, newline, rest = data.rpartition(b"\n")
        try:
            msgspec.json.decode(rest)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return lines + newline
        return data

    def _remember(self, attempt: Attempt) -> None:
        self._attempts.setdefault(attempt.target, {})[attempt.started] = attempt


def _elapsed_minutes(attempts: Iterable[Attempt]) -> float:
    """Return the time during which at least one of the attempts ran."""
    total_s = covered_until = 0.0
    spans = ((datetime.fromisoformat(a.started).timestamp(), a.seconds) for a in attempts)
    for start, seconds in sorted(spans):
        total_s += max(0, start + seconds - max(start, covered_until))
        covered_until = max(covered_until, start + seconds)
    return total_s / 60
