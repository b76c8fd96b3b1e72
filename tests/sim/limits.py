"""Sets quotas while clients work, and checks that usage is exact and within the limits."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

from cfs.core.api.quota import TREE, UNLIMITED, USER
from cfs.core.errors import CfsError
from tests.sim.operator import Operator

OWNER = 0
"""The uid that owns every file in the simulated quota workload."""


class Limits:
    """The quotas set during a simulation, and the highest usage that each allows at the end."""

    def __init__(self, operator: Operator, counts: Counter[str]) -> None:
        self.tree = 0
        """Inode of the test directory that has a quota; no rename moves files in or out."""
        self._operator = operator
        self._counts = counts
        self._max_usage: dict[tuple[str, int], tuple[int, int]] = {}
        """Highest allowed bytes and inodes for each quota confirmed as active."""

    async def change(self, rng: random.Random) -> None:
        """Set a byte quota on the tree or an inode quota on the owner, or remove a quota."""
        kind, number, name = (
            (TREE, self.tree, "tree") if rng.random() < 0.6 else (USER, OWNER, "user")
        )
        domain = {"kind": kind, "id": number}
        previous = self._max_usage.pop((name, number), None)
        try:
            if previous is not None and rng.random() < 0.3:
                await self._run_job("quota_remove", domain)
                return
            resource = "bytes" if kind == TREE else "inodes"
            headroom = rng.choice((0, 20_000, 200_000) if kind == TREE else (0, 5, 30))
            row = (await self._rows(everybody=True)).get((name, number))
            used = (
                row[resource] if row is not None else 30_000
            )  # a tree without a quota is not counted
            if await self._run_job(
                "quota_set", {**domain, "name": name, resource: used + headroom}
            ):
                row = (await self._rows())[name, number]
                self._max_usage[name, number] = (
                    max(row["bytes"] + row["promised"], _bound(row["bytes_hard"])),
                    max(row["inodes"], _bound(row["inodes_hard"])),
                )
                self._counts["quotas set"] += 1
        except CfsError as error:
            self._operator.log(f"no quota: {error}")

    async def check(self) -> list[str]:
        """Recount quota usage on the idle cluster and return the violations."""
        mismatches = (await self._operator.command("quota_check"))["wrong"]
        violations = [
            f"recorded usage differs from the recount: {row}"
            for row in mismatches
            if not row.get("busy")
        ]
        if self._max_usage:
            rows = await self._rows()
            for domain, (most_bytes, most_inodes) in self._max_usage.items():
                row = rows[domain]
                if row["bytes"] > most_bytes or row["inodes"] > most_inodes:
                    violations.append(f"over quota: {row}, at most {most_bytes}, {most_inodes}")
        return violations

    async def _run_job(self, command: str, arguments: dict[str, Any]) -> bool:
        number = (await self._operator.command(command, **arguments))["job"]
        return not number or await self._operator.follow(number) == "done"

    async def _rows(self, **arguments: Any) -> dict[tuple[str, int], dict[str, Any]]:
        rows = (await self._operator.command("quota_list", **arguments))["quotas"]
        return {(row["kind"], row["id"]): row for row in rows}


def _bound(limit: int) -> int:
    return 1 << 62 if limit == UNLIMITED else limit
