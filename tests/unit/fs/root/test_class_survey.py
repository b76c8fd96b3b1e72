"""A walk of the file system does not undo the `cfs class assign` commands that overlap it."""

from types import SimpleNamespace
from unittest.mock import Mock

import trio

from cfs.fs.root.storage.classes import tree
from cfs.fs.root.storage.classes.service import StorageClasses


def test_assignments_during_a_walk_override_its_findings(monkeypatch):
    commands = SimpleNamespace(assigned={1: "removed", 2: "old", 3: "deleted directory"})
    service = Mock(_commands=commands)

    async def walk(*_arguments, **_options):
        del commands.assigned[1]
        commands.assigned |= {2: "changed", 4: "new"}
        return tree.Census(assigned={1: "removed", 2: "old", 5: "found"})

    monkeypatch.setattr(tree, "walk", walk)
    census = trio.run(StorageClasses._survey, service, None)
    assert commands.assigned == census.assigned == {2: "changed", 4: "new", 5: "found"}
