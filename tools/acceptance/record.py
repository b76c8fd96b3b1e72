"""The record of acceptance runs: one JSON line for each attempt at a module, never rewritten.

An attempt gets a line when it starts, and another when it ends, so a run that was killed shows too.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec

from tools.acceptance.tree import RECORD
from tools.shell import BuildError

UNFINISHED = "the run did not end"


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
    ran_on: str = ""
    """The earlier tree on which it ran, if the result was carried over to `tree`."""
    reason: str = ""
    """Why the changes since `ran_on` cannot affect the result."""


class Record:
    """The attempts of a checkout."""

    def __init__(self, top: Path) -> None:
        self._path = top / RECORD
        self._attempts: dict[tuple[str, str, str], Attempt] = {}
        lines = self._path.read_bytes().splitlines() if self._path.exists() else []
        for number, line in enumerate(lines, 1):
            try:
                self._remember(msgspec.json.decode(line, type=Attempt))
            except msgspec.MsgspecError as error:
                raise BuildError(f"{RECORD}:{number} is damaged ({error}); correct it") from None

    def append(self, attempt: Attempt) -> None:
        """Add an attempt, or the result of one that has started."""
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(attempt) + b"\n")
        self._remember(attempt)

    def attempts(self, target: str, tree: str | None = None) -> list[Attempt]:
        """Return the attempts at a target, on one tree or on all, oldest first."""
        return [a for a in self._attempts.values() if a.target == target and tree in (None, a.tree)]

    def missing(self, targets: Iterable[str], tree: str) -> list[str]:
        """Return the targets that have no attempt on a tree, or whose last one there failed."""
        return [t for t in targets if not (tried := self.attempts(t, tree)) or tried[-1].failed]

    def carry_over(self, targets: Iterable[str], tree: str, reason: str) -> None:
        """Let the targets' last results count for `tree`. Raises BuildError unless they passed."""
        earlier = {target: self.attempts(target) for target in self.missing(targets, tree)}
        for target, attempts in earlier.items():
            if not attempts or attempts[-1].failed or self.attempts(target, tree):
                raise BuildError(f"{target} did not pass at its last attempt; run it")
        for *_, last in earlier.values():
            ran_on = last.ran_on or last.tree
            self.append(msgspec.structs.replace(last, tree=tree, ran_on=ran_on, reason=reason))

    def summary(self, parts: dict[str, list[str]], tree: str) -> str:
        """Return a line for each part, followed by its failures, gaps and carried results."""
        return "\n".join(line for part in parts for line in self._lines(part, parts[part], tree))

    def _lines(self, part: str, targets: list[str], tree: str) -> list[str]:
        tried = [attempts for target in targets if (attempts := self.attempts(target, tree))]
        if not tried:
            return [f"{part}: not run"]
        last = [attempts[-1] for attempts in tried]
        earlier = [attempt for attempts in tried for attempt in attempts[:-1]]
        failed = [f"  failed: {name}" for attempt in last for name in attempt.failed]
        gaps = [f"  gap: {name}" for attempt in last for name in attempt.gaps]
        passed, minutes = sum(a.passed for a in last), sum(a.seconds for a in last) / 60
        state = "failed" if failed else "passed" if len(last) == len(targets) else "incomplete"
        counts = f"{passed} passed, {len(failed)} failed, {len(gaps)} skipped in {minutes:.0f} min"
        return [
            f"{part}: {state}; {counts}",
            *failed,
            *(f"  failed earlier: {name}" for attempt in earlier for name in attempt.failed),
            *gaps,
            *dict.fromkeys(f"  ran on tree {a.ran_on}: {a.reason}" for a in last if a.ran_on),
        ]

    def _remember(self, attempt: Attempt) -> None:
        self._attempts[attempt.target, attempt.tree, attempt.started] = attempt
