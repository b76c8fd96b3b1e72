"""The volume keys of a running client: fetched from the root leader, the newest seals."""

from __future__ import annotations

import trio

from cfs.core.api import root
from cfs.core.data.pipeline import Sealer
from cfs.core.errors import CfsError
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.data.uploader import Uploader
from cfs.fs.node.process import Process
from cfs.net.log import LOG

LOOK_S = 1.0
"""How often a client looks whether there is a new key."""


class VolumeKeys:
    """Knows where they are."""

    def __init__(self, process: Process) -> None:
        self._process = process

    async def fetch(self) -> dict[int, bytes]:
        """Give all keys, by version."""
        return (await self._ask()).keys

    async def sealer(self) -> Sealer:
        """Seal with the newest key that the map names, and open with all."""
        version = self._process.view.map.key_version
        reply = await self._ask()
        return Sealer(reply.keys, version, cuts=reply.cuts)

    async def follow(self, uploader: Uploader, fetcher: Fetcher) -> None:
        """Have both seal with each new key as soon as the map names it; for ever."""
        while True:
            await trio.sleep(LOOK_S)
            version = self._process.view.map.key_version
            if version <= fetcher.sealer.current:
                continue
            try:
                uploader.sealer = fetcher.sealer = await self.sealer()
            except (CfsError, KeyError) as error:  # a leader may be about to have it
                LOG.info("volume_key_again", version=version, error=str(error))

    async def _ask(self) -> root.GetVolumeKeysReply:
        reply: root.GetVolumeKeysReply = await self._process.leader.ask(
            "root.keys", root.GetVolumeKeys(), timeout_s=60
        )
        return reply
