"""Copies one file of a release from a directory or an HTTP(S) URL to standard output.

The cluster names the source, so the agent runs this module as the user `nobody`: an order cannot
make root open a path. The content is untrusted until its signature is verified.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

from cfs.core.errors import CfsError, Refused
from cfs.core.releases import check_source

SILENCE_S = 60.0
BLOCK_BYTES = 1 << 20


def copy(location: str, output: BinaryIO, bytes_max: int) -> None:
    """Copy a file to `output`. Raises Refused, also if it is longer than `bytes_max`."""
    check_source(location)
    left = bytes_max

    def write(block: bytes | memoryview) -> None:
        nonlocal left
        left -= len(block)
        if left < 0:
            raise Refused(f"it is larger than {bytes_max} bytes; check the release")
        output.write(block)

    try:
        (_read_file if location.startswith("/") else _read_url)(location, write)
        output.flush()
    except (OSError, CfsError) as error:
        raise Refused(getattr(error, "strerror", None) or str(error)) from None


def without_login(location: str) -> str:
    """Return a location without the user name and password that a URL may have."""
    return re.sub("^(https?://)[^/]*@", r"\1", location)


def _read_file(path: str, write: Callable[[bytes], None]) -> None:
    with Path(path).open("rb") as file:
        while block := file.read(BLOCK_BYTES):
            write(block)


def _read_url(url: str, write: Callable[[memoryview], None]) -> None:
    import trio  # noqa: PLC0415 - slow imports, which a directory does not need

    from cfs.net.http.client import Client  # noqa: PLC0415

    async def read() -> None:
        block = memoryview(bytearray(BLOCK_BYTES))
        with (
            closing(Client(silence_s=SILENCE_S)) as client,
            closing(await client.get_redirected(url)) as response,
        ):
            if response.status != 200:
                raise Refused(f"HTTP status {response.status}; check the release's location")
            while count := await response.read_into(block):
                write(block[:count])

    if url != without_login(url):
        raise Refused("its URL has a user name, which every process could see; use another source")
    trio.run(read)


if __name__ == "__main__":
    try:
        copy(sys.argv[1], sys.stdout.buffer, int(sys.argv[2]))
    except Refused as refusal:
        sys.exit(str(refusal))
