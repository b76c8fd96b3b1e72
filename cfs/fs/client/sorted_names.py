"""Reads a large directory in the order of S3 keys, from its shard's name index."""

from __future__ import annotations

from cfs.core import levels
from cfs.core.api.methods import META_SORTED_NAMES
from cfs.core.api.sorted_names import SortedNames, SortedNamesReply
from cfs.core.api.volumes import DIRECTORY as VOLUMES_DIRECTORY
from cfs.core.ids import ROOT_INO, Ino, shard_of
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import SNAPSHOT_BIT

PAGE = 512


async def sorted_page(
    files: Files, ino: int, first: bytes, *, quoted: bool
) -> tuple[list[Listed], bytes] | None:
    """Return entries from the key `first` on, and the next key, which is empty at the end.

    Returns None if the directory has no usable index. The shard then builds one if it can.
    """
    client = files.client
    if ino >= SNAPSHOT_BIT or client.router.level() < levels.SHARD_INDEXES:
        return None
    shard = shard_of(Ino(ino))
    request = SortedNames(
        shard=shard, session=client.session.id, ino=ino, first=first, limit=PAGE, quoted=quoted
    )
    reply: SortedNamesReply = await client.session.read(
        shard, META_SORTED_NAMES, request, deadline=client.deadline()
    )
    if reply.entries is None:
        return None
    page = [Listed(*entry, cookie=0, attr=None) for entry in reply.entries]
    if ino == ROOT_INO and client.router.has_volumes():
        page = [listed for listed in page if listed.name != VOLUMES_DIRECTORY]
    return page, reply.next
