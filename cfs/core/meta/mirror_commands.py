"""Commands of a shard that another site fills; what they do is in `mirror`.

`number` is that of the pass they belong to, and later ones have higher numbers: a command of an
earlier pass that was long on its way is refused. 0: it counts whenever it comes.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core.levels import SITE_CONTROLS

STEP_RECORDS = 2000


class Stage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="stage"):
    """Keep records until they are shown; an empty value: the record is gone.

    `anew`: forget what was staged before. `whole`: it is all that the other site has, what else is
    here goes. The shard follows from then on.
    """

    LEVEL: ClassVar[int] = 2

    records: tuple[tuple[bytes, bytes], ...]
    anew: bool = False
    whole: bool = False
    number: int = 0


class Show(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="show"):
    """Let staged records take the place of those that are seen, so many at most."""

    LEVEL: ClassVar[int] = 2

    count: int = STEP_RECORDS
    number: int = 0


class Unstage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="unstage"):
    """Forget staged records, so many at most: before others are staged `anew`, or none any more."""

    LEVEL: ClassVar[int] = 2

    count: int = STEP_RECORDS
    number: int = 0


class Evict(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="evict"):
    """Release the data of files that the staged records delete or truncate, one batch of pages.

    The files stay visible until the next recovery point is shown, but reading them fails.
    """

    LEVEL: ClassVar[int] = SITE_CONTROLS

    number: int
    after: bytes = b""


class Lead(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="lead"):
    """Follow no more: the shard is written to here. What was staged and not shown is forgotten."""

    LEVEL: ClassVar[int] = 2


class Follow(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="follow"):
    """Change nothing from now on but what another site sends."""

    LEVEL: ClassVar[int] = 2
