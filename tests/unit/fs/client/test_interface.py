"""Tests that the file system client declares its operations and forwards them unchanged."""

from __future__ import annotations

import inspect
from unittest import mock

from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run

IMPLEMENTED_IN_FILES = {
    "start",
    "close",
    "attach",
    "on_recall",
    "trust_left_s",
    "lease_epoch",
    "name_snapshots",
    "restrict_links",
    "lend_to",
    "bursts",
    "intakes",
    "handles",
    "expect_mapped_pages",
    "open_inodes",
    "recover",
    "setattr",
    "take_over",
    "trash_of",
}
OPERATIONS = sorted({name for name in vars(Files) if name[0] != "_"} - IMPLEMENTED_IN_FILES)
COMPONENTS = (
    "_names",
    "_directories",
    "attributes",
    "_contents",
    "_handles",
    "_reader",
    "_ranges",
    "_locks",
    "_paths",
    "_trees",
    "_handover",
)


def test_no_operation_is_hidden_from_help() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        assert [name for name, value in vars(files).items() if callable(value)] == []

    run(scenario, seeds=1)


def test_operations_match_their_implementations_and_forward_every_argument() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        components = [getattr(files, name) for name in COMPONENTS]
        for name in OPERATIONS:
            component = next(c for c in components if hasattr(type(c), name))
            signature = inspect.signature(getattr(component, name))
            assert inspect.signature(getattr(files, name)) == signature, name
            arguments = {parameter: object() for parameter in signature.parameters}
            with mock.patch.object(component, name) as implementation:
                result = getattr(files, name)(**arguments)
                if inspect.iscoroutine(result):
                    result = await result
                    implementation.assert_awaited_once()
            args, kwargs = implementation.call_args
            assert signature.bind(*args, **kwargs).arguments == arguments, name
            if signature.return_annotation != "None":
                assert result is implementation.return_value, name

    run(scenario, seeds=1)
