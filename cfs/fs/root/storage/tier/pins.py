"""Keeps each pin attached to its directory.

A pin names an inode, so it follows a rename. An undelete, a restore or a failback creates a new
directory in place of a deleted one, and the pin moves to it by its last known path.
"""

from __future__ import annotations

import errno
from contextlib import suppress

from msgspec.structs import replace

from cfs.core.api.tier import Pin, TierConfig
from cfs.core.errors import Malformed, NotFound, suppress_errno
from cfs.fs.root.runtime.paths import CONCURRENCY, Paths, is_directory
from cfs.fs.root.storage.tier.settings import TierSettings
from cfs.net.tasks import run_until_error

_GONE = (errno.ENOENT, errno.ESTALE, errno.ENOTDIR)


class PinBinding:
    """Checks the directories of the pins on the root leader."""

    def __init__(self, settings: TierSettings, paths: Paths) -> None:
        self._settings = settings
        self._paths = paths

    async def rebind(self, config: TierConfig) -> TierConfig:
        """Move pins to restored directories, and note renames; return the new configuration."""
        changed: dict[Pin, Pin] = {}

        async def check(pin: Pin) -> None:
            if (current := await self._current(pin)) != pin:
                changed[pin] = current

        def update(latest: TierConfig) -> TierConfig:
            pins = (changed.get(pin, pin) for pin in latest.pins)
            return replace(latest, pins=tuple({pin.ino: pin for pin in pins}.values()))

        await run_until_error(check, config.pins, at_once=CONCURRENCY)
        return await self._settings.change(update) if changed else config

    async def _current(self, pin: Pin) -> Pin:
        found = await self._at(pin.path)
        if found == pin.ino:
            return pin
        if not await self._exists(pin.ino):
            return replace(pin, ino=found) if found and await self._exists(found) else pin
        path = await self._paths.path_of(pin.ino)
        return replace(pin, path=path) if await self._at(path) == pin.ino else pin

    async def _at(self, path: str) -> int:
        with suppress(NotFound, Malformed), suppress_errno(*_GONE):
            return await self._paths.resolve(path)
        return 0

    async def _exists(self, ino: int) -> bool:
        with suppress_errno(*_GONE):
            attr = await self._paths.attributes(ino)
            return is_directory(attr) and attr.nlink > 0
        return False
