"""A record of test runs: one JSON line for each attempt at a module, never rewritten.

An attempt gets a line when it starts, and another when it ends, so a run that was killed shows too.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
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


class Record:
    """The attempts of a checkout."""

    def __init__(self, top: Path, name: Path) -> None:
        self._path = top / name
        self._attempts: dict[str, dict[str, Attempt]] = {}
        """By target and start time."""
        lines = self._path.read_bytes().splitlines() if self._path.exists() else []
        for number, line in enumerate(lines, 1):
            try:
                self._remember(msgspec.json.decode(line, type=Attempt))
            except msgspec.MsgspecError as error:
                raise BuildError(f"{name}:{number} is damaged ({error}); correct it") from None

    def append(self, attempt: Attempt) -> None:
        """Add an attempt, or the result of one that has started."""
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(attempt) + b"\n")
        self._remember(attempt)

    def attempts(self, target: str, tree: str | None = None) -> list[Attempt]:
        """Return the attempts at a target, on one tree or on all, oldest first."""
        return [a for a in self._attempts.get(target, {}).values() if tree in (None, a.tree)]

    def missing(self, targets: Iterable[str], tree: str) -> list[str]:
        """Return the targets that have no attempt on a tree, or whose last one there failed."""
        return [t for t in targets if not (tried := self.attempts(t, tree)) or tried[-1].failed]

    def summary(self, parts: dict[str, list[str]], tree: str | None = None) -> str:
        """Return a line for each part, followed by its failures and gaps.

        With a tree, only its attempts count, and their failures before a pass show too.
        """
        lines = [line for part in parts for line in self._lines(part, parts[part], tree)]
        if tree:
            tried = [
                a for targets in parts.values() for t in targets for a in self.attempts(t, tree)
            ]
            lines.append(f"all attempts: in {_elapsed_minutes(tried):.0f} min")
        return "\n".join(lines)

    def _lines(self, part: str, targets: list[str], tree: str | None) -> list[str]:
        tried = [attempts for target in targets if (attempts := self.attempts(target, tree))]
        if not tried:
            return [f"{part}: not run"]
        last = [attempts[-1] for attempts in tried]
        earlier = [attempt for attempts in tried for attempt in attempts[:-1] if tree]
        failed = [f"  failed: {name}" for attempt in last for name in attempt.failed]
        gaps = [f"  gap: {name}" for attempt in last for name in attempt.gaps]
        passed, minutes = sum(a.passed for a in last), _elapsed_minutes(last)
        state = "failed" if failed else "passed" if len(last) == len(targets) else "incomplete"
        counts = f"{passed} passed, {len(failed)} failed, {len(gaps)} skipped in {minutes:.0f} min"
        age = "" if tree else f"; oldest result of {min(a.started for a in last)[:10]}"
        return [
            f"{part}: {state}; {counts}{age}",
            *failed,
            *(f"  failed earlier: {name}" for attempt in earlier for name in attempt.failed),
            *gaps,
        ]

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
