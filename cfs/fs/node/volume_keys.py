"""Fetches a client's volume encryption keys from the cluster leader, and follows key rotations."""

from __future__ import annotations

from cfs.core.api import root
from cfs.core.api.methods import ROOT_KEYS
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import CfsError
from cfs.core.ids import ROOT_INO, volume_of_key
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.data.uploader import Uploader
from cfs.fs.node.process import Process
from cfs.net import native
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 1.0
"""How often a client checks the cluster map for a new key version."""


class VolumeKeys:
    """Fetches the volume encryption keys from the cluster leader."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._epochs = 0, 0
        """The key version and the volume epoch of the cluster map that the keys are as new as."""
        self.root: int = ROOT_INO
        """The root of this member's volume; known once the keys were fetched."""
        self.all_volumes = False
        self.name = DEFAULT_NAME

    async def fetch(self) -> dict[int, bytes]:
        """Return the encryption keys of this member's volumes, by version."""
        return (await self._request_keys()).keys

    async def cipher(self) -> ChunkCipher:
        """Return a cipher that encrypts with the current key and decrypts with any version."""
        epochs = self._current_epochs()
        reply = await self._request_keys()
        home = volume_of_key(min(reply.keys))
        version = max(version for version in reply.keys if volume_of_key(version) == home)
        self._epochs, self.root, self.all_volumes = epochs, reply.root, reply.all_volumes
        self.name = reply.name
        return ChunkCipher(reply.keys, version, cuts=reply.cuts, engine=native.volume_key)

    async def follow(self, uploader: Uploader, fetcher: Fetcher | None = None) -> None:
        """Pass new keys to the uploader and fetcher, and drop destroyed ones, until cancelled."""

        async def step() -> None:
            if uploader.cipher is not None and self._current_epochs() != self._epochs:
                uploader.cipher = await self.cipher()
                if fetcher is not None:
                    fetcher.cipher = uploader.cipher

        await run_periodically(
            step,
            POLL_S,
            wait_first=True,
            rests=lambda: uploader.cipher is None or self._current_epochs() == self._epochs,
            tolerate=(CfsError, KeyError),
            worker=Worker("volume-keys"),
            failure_event="volume_key_again",
        )

    def _current_epochs(self) -> tuple[int, int]:
        cluster_map = self._process.view.map
        return cluster_map.key_version, cluster_map.volume_epoch

    async def _request_keys(self) -> root.GetVolumeKeysReply:
        reply: root.GetVolumeKeysReply = await self._process.leader.call(
            ROOT_KEYS, root.GetVolumeKeys(), timeout_s=60
        )
        return reply
