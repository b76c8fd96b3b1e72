"""Validation of clone and restore jobs."""

from __future__ import annotations

import msgspec
import pytest

from cfs.core.errors import Refused
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.client.trash import TRASH
from cfs.fs.root.namespace.tree_jobs import TreeJobs, TreeSpec


@pytest.mark.parametrize(
    ("source", "parent", "message"),
    [
        (TRASH, 1, "cfs undelete"),
        (7, SNAPSHOT_BIT + 5, "snapshots are read-only"),
    ],
)
def test_an_invalid_source_or_target_is_refused_before_the_job_starts(
    source: int, parent: int, message: str
) -> None:
    parts = ("replica", "jobs", "connect", "undo", "admission", "classes")
    kinds = TreeJobs(**dict.fromkeys(parts)).kinds
    spec = TreeSpec(
        source=source, parent=parent, name=b"x", path="/x", restore=False, remove=False, caller=None
    )
    for kind in kinds:
        with pytest.raises(Refused, match=message):
            kind.check(msgspec.to_builtins(spec, builtin_types=(bytes,)))
