"""`cfs key`: the master key in shares that several people keep; a new volume key.

The master key (32 bytes) opens everything the root group keeps: the volume keys and the authority.
It is split by Shamir's scheme over GF(2^128), each half on its own, as pycryptodome has it: any
`threshold` shares give it back, fewer tell nothing. A share is one line of text, checked by a
CRC-32C, naming the split it is of:

    cfs-share-1 THRESHOLD INDEX SPLIT HALVES CRC       numbers decimal, the rest hexadecimal

`SPLIT` is the first 4 bytes of the key's BLAKE2b: shares of different keys are not mixed, and a
key that comes out wrong is noticed.
"""

from __future__ import annotations

import os
from hashlib import blake2b
from pathlib import Path
from typing import Annotated

import typer
from crc32c import crc32c
from Crypto.Protocol.SecretSharing import Shamir

from cfs.cli.commands.jobs import ADMIN, Detach, Directory, MaxRate, ask_admin, take_up
from cfs.cli.output.report import Events, Json, report
from cfs.cli.settling import wait_for_clients
from cfs.core.api import admin
from cfs.core.errors import Malformed, Refused
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.saved_text import read_secret
from cfs.net.wrapping import MASTER_KEY_BYTES

MASTER_KEY_JOB = "master-key"
RESEAL_JOB = "reseal"
_TAG = "cfs-share-1"
_HALF = MASTER_KEY_BYTES // 2
KEEPERS_MAX = 255

app = typer.Typer(help="Split, combine and turn keys.", no_args_is_help=True)


@app.command()
def split(
    directory: Annotated[Path, typer.Option("--dir", help="A metadata node's directory.")],
    keepers: Annotated[int, typer.Option(help="How many shares to make.")] = 5,
    threshold: Annotated[int, typer.Option(help="How many of them give the key back.")] = 3,
    out: Annotated[Path | None, typer.Option(help="Directory for one file a share.")] = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Split the master key into shares for several keepers."""
    shares = split_key(NodeDirectory(directory).settled_master_key(), keepers, threshold)
    if out is None:
        report("split", "\n".join(shares), as_json=as_json, shares=shares, threshold=threshold)
        return
    out.mkdir(parents=True, exist_ok=True, mode=0o700)
    files = [out / f"share-{number + 1}-of-{keepers}" for number in range(keepers)]
    for file, share in zip(files, shares, strict=True):
        _write_private(file, share + "\n")
    said = f"{keepers} shares in {out}: give each to another keeper, keep none together"
    report("split", said, as_json=as_json, files=files, threshold=threshold)


@app.command()
def combine(
    shares: Annotated[list[Path], typer.Argument(help="Files with a share each.")],
    out: Annotated[Path, typer.Option(help="Where to write the master key.")],
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Give the master key back from enough shares."""
    if out.exists():
        raise Refused(f"{out} exists already: it is not replaced")
    key = combine_key([read_secret(path.read_bytes()) for path in shares])
    _write_private(out, key)
    said = f"the master key is in {out}: a metadata node keeps it as master.key"
    report("combined", said, as_json=as_json, file=out)


@app.command()
def rotate(
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
    reseal: Annotated[  # noqa: FBT002 - an option
        bool,
        typer.Option("--reseal", help="Seal what is stored anew, too, and end the older keys."),
    ] = False,
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
) -> None:
    """Make a new volume key: what is written from now on is sealed with it.

    With --reseal older data follows, in snapshots and trash too. Typed again while that is not
    over, it goes on with it. Backups of metadata made before lose the way to their data.
    """
    if not reseal:
        version = ask_admin(directory, admin.KeyRotate()).version
        wait_for_clients()
        said = (
            f"new chunks are sealed with volume key {version}; old chunks keep the key they name, "
            "unless --reseal is given"
        )
        report("rotated", said, as_json=as_json, version=version)
        return
    done = take_up(directory, RESEAL_JOB, rate=max_rate, as_json=as_json, detach=detach)
    if done is not None and not as_json:
        typer.echo("back the metadata up now: backups made before do not find this data any more")


@app.command("replace-master")
def replace_master(directory: Directory = ADMIN, as_json: Events = False) -> None:  # noqa: FBT002
    """Make another master key while the cluster runs; interrupted, it goes on when typed again."""
    if take_up(directory, MASTER_KEY_JOB, as_json=as_json) is None or as_json:
        return
    typer.echo(
        "every running metadata node keeps the new master key only. Save it: cfs key split, or "
        "cfs admin backup --with-key\n"
        "older shares and copies open older backups only: destroy them together"
    )


def split_key(key: bytes, keepers: int, threshold: int) -> list[str]:
    """Give `keepers` shares of which any `threshold` give the key back. Raises Malformed."""
    if len(key) != MASTER_KEY_BYTES:
        raise Malformed(f"a master key has {MASTER_KEY_BYTES} bytes, not {len(key)}")
    if not 2 <= threshold <= keepers <= KEEPERS_MAX:
        raise Malformed("choose 2 to the number of keepers as threshold, 255 keepers at most")
    halves = [Shamir.split(threshold, keepers, key[:_HALF]),
              Shamir.split(threshold, keepers, key[_HALF:])]  # fmt: skip
    name = _name(key)
    shares = []
    for (index, first), (_, second) in zip(*halves, strict=True):
        body = f"{_TAG} {threshold} {index} {name} {(first + second).hex()}"
        shares.append(f"{body} {crc32c(body.encode()):08x}")
    return shares


def combine_key(shares: list[str]) -> bytes:
    """Give the key of enough shares. Raises Malformed, Refused."""
    parts: dict[int, bytes] = {}
    names: set[str] = set()
    needed = 0
    for share in shares:
        words = share.split()
        body, _, crc = " ".join(words).rpartition(" ")
        if len(words) != 6 or words[0] != _TAG or f"{crc32c(body.encode()):08x}" != crc:
            raise Malformed(f"'{body[:30]}...' is no share, or was changed; copy it whole")
        needed = int(words[1])
        names.add(words[3])
        parts[int(words[2])] = bytes.fromhex(words[4])
    if len(names) != 1:
        raise Refused("these are shares of different keys; take those of one 'cfs key split'")
    if len(parts) < needed:
        raise Refused(f"{len(parts)} different shares where {needed} are needed; add more")
    chosen = list(parts.items())[:needed]
    key = b"".join(
        Shamir.combine([(index, part[at : at + _HALF]) for index, part in chosen])
        for at in (0, _HALF)
    )
    if _name(key) != names.pop():
        raise Refused("the shares do not give the key they are of: one of them is wrong")
    return key


def _name(key: bytes) -> str:
    return blake2b(key, digest_size=4).hexdigest()


def _write_private(path: Path, content: str | bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content.encode() if isinstance(content, str) else content)
        file.flush()
        os.fsync(descriptor)
