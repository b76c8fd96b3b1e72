"""A secondary refuses an incompatible primary with a clear error before copying any data."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from cfs.core import levels
from cfs.core.errors import Refused
from cfs.fs.root.sites.follower import Follower

GIB = 1 << 30
OLD = pytest.mark.old_level


def fits(
    *,
    shards: int = 8,
    level: int = levels.newest(),
    own: int = levels.newest(),
    sealed: int = GIB,
    moment: int = 0,
) -> None:
    """Run the check of whether a primary site can replicate to a fake secondary site.

    The secondary has 8 shards, the feature level `own` and 10 GiB.
    """
    here = SimpleNamespace(name="site-b", shard_count=8)
    replica = SimpleNamespace(cluster=lambda: here, require=lambda: SimpleNamespace(level=own))
    stores = [
        SimpleNamespace(heartbeat=SimpleNamespace(store=SimpleNamespace(sealed_bytes=sealed)))
    ]

    async def call(_method: str, _request: Any) -> Any:
        return SimpleNamespace(nodes=stores)

    primary = SimpleNamespace(name="site-a", level=level, shard_count=shards)
    link = SimpleNamespace(map=primary, call=call)
    follower = Follower(
        replica=replica,
        locator=None,
        missing=None,
        capacity=lambda: 10 * GIB,
        shards=None,
        all_shards=None,
        vault=None,
        connect=None,
        data=None,
        worker=None,
        invite=None,
        site_state=None,
    )  # type: ignore[arg-type]
    trio.run(follower._fits, link, SimpleNamespace(moment=moment))


@pytest.mark.parametrize(
    ("primary", "message"),
    [
        ({}, ""),
        ({"shards": 4}, ""),
        pytest.param(
            {"shards": 4, "level": 4, "own": 4},
            "site-a has 4 shards, site-b 8: recreate site-b with an invitation",
            marks=OLD,
        ),
        pytest.param({"level": 3, "own": 2}, "", marks=OLD),  # journals are not replicated
        pytest.param(
            {"level": 4, "own": 2},
            "site-a is at feature level 4, site-b at 2: upgrade every node of site-b",
            marks=OLD,
        ),
        (
            {"sealed": 11 * GIB},
            "site-a has 11.0 GiB of data, and site-b has space for 10.0 GiB: add",
        ),
        ({"sealed": 11 * GIB, "moment": 5}, ""),
    ],
)
def test_an_incompatible_primary_is_refused(primary: dict[str, int], message: str) -> None:
    with pytest.raises(Refused, match=message) if message else nullcontext():
        fits(**primary)
