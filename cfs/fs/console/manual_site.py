"""Serves the manual of this release at `/manual/`, as `make docs` built it.

The console opens it in a window of its own, which does not inherit the session's token.
"""

from __future__ import annotations

import base64
import hashlib
import mimetypes
import re
from pathlib import Path

from cfs.core.errors import NotFound
from cfs.net.http.message import Response

PREFIX = "/manual/"
DIRECTORY = Path(__file__).with_name("manual")
_POLICY = (
    "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; script-src 'self'"
)


def answer(path: str) -> Response:
    """Return the file at a path that starts with `PREFIX`. Raises NotFound."""
    if not DIRECTORY.is_dir():
        raise NotFound("this installation has no built manual; run 'make docs' in its source tree")
    name = path.removeprefix(PREFIX) or "index.html"
    file = DIRECTORY / name
    if not re.fullmatch(r"(\w[\w.-]{0,99}/){0,4}\w[\w.-]{0,99}", name) or not file.is_file():
        raise NotFound(f"the manual has no such page; see {PREFIX}")
    body = file.read_bytes()
    inline = (
        re.findall(rb"<script>(.*?)</script>", body, re.DOTALL) if file.suffix == ".html" else []
    )
    hashes = (base64.b64encode(hashlib.sha256(script).digest()).decode() for script in inline)
    headers = {
        "content-security-policy": " ".join([_POLICY, *(f"'sha256-{one}'" for one in hashes)]),
        "content-type": mimetypes.guess_type(name)[0] or "text/plain",
        "x-content-type-options": "nosniff",
    }
    return Response(status=200, headers=headers, body=body)
