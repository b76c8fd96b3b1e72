"""Copies one file of a release from a directory or an HTTP(S) URL to standard output.

The cluster names the source, so the agent runs this module as the user `nobody`: an order cannot
make root open a path. The content is untrusted until its signature is verified.
"""

from __future__ import annotations

import http.client
import sys
import urllib.request
from pathlib import Path
from typing import BinaryIO

from cfs.core.errors import Refused
from cfs.core.releases import check_source

SILENCE_S = 60.0
BLOCK_BYTES = 1 << 20


def copy(location: str, output: BinaryIO, bytes_max: int) -> None:
    """Copy a file to `output`. Raises Refused, also if it is longer than `bytes_max`."""
    try:
        with _open(location) as file:
            left = bytes_max
            while block := file.read(BLOCK_BYTES):
                left -= len(block)
                if left < 0:
                    raise Refused(f"it is larger than {bytes_max} bytes; check the release")
                output.write(block)
        output.flush()
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise Refused(getattr(error, "strerror", None) or str(error)) from None


def _open(location: str) -> BinaryIO:
    check_source(location)
    if location.startswith("/"):
        return Path(location).open("rb")
    response: BinaryIO = urllib.request.urlopen(location, timeout=SILENCE_S)  # noqa: S310 - checked
    return response


if __name__ == "__main__":
    try:
        copy(sys.argv[1], sys.stdout.buffer, int(sys.argv[2]))
    except Refused as refusal:
        sys.exit(str(refusal))
