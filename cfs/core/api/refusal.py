"""The operation that a shard leader logs in place of one that the client may not send."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core import levels


class Refusal(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="refusal"):
    """Fail with this error. Like any failed operation, it uses up a number and breaks a chain."""

    LEVEL: ClassVar[int] = levels.VOLUMES

    errno: int
    message: str
