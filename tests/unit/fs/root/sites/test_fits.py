"""What a site that follows cannot have is refused by name, before anything of it comes over."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from cfs.core.errors import Refused
from cfs.fs.root.sites.follower import Follower

GIB = 1 << 30


def fits(*, shards: int = 8, level: int = 2, sealed: int = GIB, moment: int = 0) -> None:
    """Ask a site of 8 shards at level 2, with room for 10 GiB."""
    here = SimpleNamespace(name="site-b", shard_count=8)
    replica = SimpleNamespace(cluster=lambda: here, require=lambda: SimpleNamespace(level=2))
    stores = [
        SimpleNamespace(heartbeat=SimpleNamespace(store=SimpleNamespace(sealed_bytes=sealed)))
    ]

    async def ask(_method: str, _request: Any) -> Any:
        return SimpleNamespace(nodes=stores)

    there = SimpleNamespace(name="site-a", level=level, shard_count=shards)
    link = SimpleNamespace(map=there, ask=ask)
    follower = Follower(
        replica=replica, room=lambda: 10 * GIB, shards=None, all_shards=None, vault=None,
        connect=None, data=None, worker=None, invite=None, standing=None,
    )  # type: ignore[arg-type]  # fmt: skip
    trio.run(follower._fits, link, SimpleNamespace(moment=moment))


@pytest.mark.parametrize(
    ("there", "said"),
    [
        ({}, ""),
        ({"shards": 4}, "site-a has 4 shards, site-b 8: make site-b anew with an invitation"),
        ({"level": 3}, ""),  # journals are nothing that another site gets
        ({"level": 4}, "site-a is at level 4, site-b at 2: upgrade every node of site-b"),
        (
            {"sealed": 11 * GIB},
            "site-a has 11.0 GiB of data, and site-b has room for 10.0 GiB: add",
        ),
        ({"sealed": 11 * GIB, "moment": 5}, ""),
    ],
)
def test_what_does_not_fit(there: dict[str, int], said: str) -> None:
    with pytest.raises(Refused, match=said) if said else nullcontext():
        fits(**there)
