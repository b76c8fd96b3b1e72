"""The process that obtains a node's next identity in one CFS volume, if it needs one.

    python -m cfs.fs.csi.node.enrolment TOKEN_FILE VOLUME_DIRECTORY NODE DOUBT

It writes only `VolumeState.successor`, so a daemon may be running. If that directory exists after a
success, it is to replace the present identity. The caller holds the lock of the identities.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import NamedTuple

import trio

from cfs.core.api.methods import ROOT_MAP
from cfs.core.api.root import GetMap
from cfs.core.errors import CfsError
from cfs.fs.csi.link import Link
from cfs.fs.csi.node.credentials import BAD_TOKEN, Doubt
from cfs.fs.csi.node.state import VolumeState
from cfs.fs.disk.whole import make_directory, move_directory
from cfs.fs.membership.directory import NodeDirectory


class _Certificate(NamedTuple):
    serial: int
    authority: int


async def prepare(link: Link, volume: VolumeState, node: str, doubt: Doubt) -> None:
    """Enrol the node unless it has a usable identity of the token's cluster. Raises CfsError."""
    cluster_id = link.cluster_id
    following, present, former = (
        _certificate(directory, cluster_id, node)
        for directory in (volume.successor, volume.client, volume.former)
    )
    if following is None:
        shutil.rmtree(volume.successor, ignore_errors=True)
    if (newest := following or present) is not None and await _is_usable(link, newest, doubt):
        return
    replaced = newest or former
    new = volume.client.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)
    make_directory(new)
    await link.enrol(
        new, node=node, volume=volume.name, replaces=replaced.serial if replaced else 0
    )
    shutil.rmtree(volume.successor, ignore_errors=True)
    move_directory(new, volume.successor)


async def _is_usable(link: Link, certificate: _Certificate, doubt: Doubt) -> bool:
    """Judge by the cluster's own word: one server that is misconfigured also refuses a client."""
    if doubt != Doubt.REFUSED:
        return doubt == Doubt.NONE
    cluster_map = (await link.call(ROOT_MAP, GetMap())).map
    return cluster_map is None or (
        certificate.serial not in cluster_map.revoked
        and certificate.authority >= cluster_map.authority
    )


def _certificate(directory: Path, cluster_id: bytes, node: str) -> _Certificate | None:
    """Return a directory's certificate, unless it is of another cluster or was copied here."""
    home = NodeDirectory(directory)
    try:
        member, serial = home.membership(), home.identity().subject.serial
    except (CfsError, OSError):
        return None
    is_own = (member.cluster_id, member.domain) == (cluster_id, node)
    return _Certificate(serial, member.authority) if is_own else None


def _main(token_file: str, directory: str, node: str, doubt: str) -> int:
    status = BAD_TOKEN
    try:
        link = Link(Path(token_file))
        status = 1
        trio.run(prepare, link, VolumeState(Path(directory)), node, Doubt(doubt))
    except (CfsError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return status
    return 0


if __name__ == "__main__":
    sys.exit(_main(*sys.argv[1:]))
