r"""How keys of objects are names of files, and where those lie that cannot be one.

A key is the path of a file below its bucket's directory. That holds for all that people usually
call an object, and not for some keys that S3 allows: with an empty part (`a//b`), `.` or `..`, a
part of more than 255 bytes, and `a` beside `a/b`. Those lie *aside*, in a directory of the bucket
that listings and keys leave out:

    .s3/keys/=NAME          the key, quoted as in an address
    .s3/keys/+NAME/=NAME    a longer one, in pieces of `PIECE` characters
    .s3/uploads/ID/         uploads in parts, see `uploads`
    .s3~ID                  beside a file or directory: what is to take its place in a moment

A key that ends with `/` stands for a directory. It lies aside, too, and its directory is made.
"""

from __future__ import annotations

from urllib.parse import quote, unquote_to_bytes

from cfs.core.meta.entries import DOTS, NAME_BYTES_MAX, SNAPSHOTS

ASIDE = b".s3"
KEYS = b"keys"
UPLOADS = b"uploads"
OLDER = b"versions"
UNFINISHED = b".s3~"
KEY_BYTES_MAX = 1024
MORE = b"+"
"""Begins a name behind which the key goes on."""
PIECE = 240
"""Characters of a quoted key in one name: less than a name may have."""


def is_ours(name: bytes) -> bool:
    """Tell whether a name is the gateway's own: no object and no part of a key."""
    return name == ASIDE or name.startswith(UNFINISHED)


def is_part(name: bytes) -> bool:
    """Tell whether a part of a key can name a file or directory."""
    return (
        0 < len(name) <= NAME_BYTES_MAX
        and name not in DOTS
        and name != SNAPSHOTS
        and not is_ours(name)
        and b"\0" not in name
    )


def names_aside(key: bytes) -> list[bytes]:
    """Give the names that lead to a key that lies aside, from the bucket's directory."""
    quoted = quote(key, safe="").encode()
    pieces = [quoted[at : at + PIECE] for at in range(0, len(quoted), PIECE)]
    return [ASIDE, KEYS, *(MORE + piece for piece in pieces[:-1]), b"=" + pieces[-1]]


def key_aside(names: list[bytes]) -> bytes:
    """Give the key that names in `.s3/keys` lead to."""
    return unquote_to_bytes(b"".join(name[1:] for name in names))
