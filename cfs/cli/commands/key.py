"""`cfs key`: split and combine the master key, and rotate encryption keys.

The master key (32 bytes) decrypts the root group's secrets: the volume keys and the CA key. Each
half is split separately with pycryptodome's Shamir scheme over GF(2^128). Any `threshold` shares
reconstruct the key, and fewer reveal nothing. A share is one line of text, protected by a CRC-32C:

    cfs-share-1 THRESHOLD INDEX SPLIT HALVES CRC       numbers decimal, the rest hexadecimal

`SPLIT` is the key's 4-byte BLAKE2b digest. It prevents mixing shares of different keys, and detects
a wrongly reconstructed key.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Annotated

import typer
from crc32c import crc32c
from Crypto.Protocol.SecretSharing import Shamir

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Detach, Directory, MaxRate, resume_or_start
from cfs.cli.output.backups import old_keys
from cfs.cli.output.report import Events, Json, report
from cfs.cli.propagation import wait_for_clients
from cfs.core.api import admin
from cfs.core.errors import Malformed, Refused
from cfs.fs.disk.whole import make_directory, write_whole
from cfs.fs.display.escaping import one_line
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.saved_text import read_secret
from cfs.net.wrapping import MASTER_KEY_BYTES

MASTER_KEY_JOB = "master-key"
RESEAL_JOB = "reseal"
_TAG = "cfs-share-1"
_HALF = MASTER_KEY_BYTES // 2
KEEPERS_MAX = 255

app = typer.Typer(help="Split, combine and rotate encryption keys.", no_args_is_help=True)


@app.command()
def split(
    directory: Annotated[Path, typer.Option("--dir", help="A metadata node's directory.")],
    keepers: Annotated[int, typer.Option(help="Number of shares to create.")] = 5,
    threshold: Annotated[int, typer.Option(help="Number of shares needed to recover the key.")] = 3,
    out: Annotated[
        Path | None, typer.Option(help="Write one file per share into this directory.")
    ] = None,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Split the master key into shares for safekeeping.

    Use this to back up the key without trusting any single person with it. Fewer shares than the
    threshold reveal nothing.
    """
    key = NodeDirectory(directory).settled_master_key()
    shares = split_key(key, keepers, threshold)
    if out is None:
        report("split", "\n".join(shares), as_json=as_json, shares=shares, threshold=threshold)
        return
    make_directory(out)
    files = [out / f"share-{number + 1}-of-{keepers}" for number in range(keepers)]
    for file in filter(Path.exists, files):
        if file.read_bytes().split()[3:4] != [_fingerprint(key).encode()]:
            raise Refused(
                f"{file} exists and is not a share of this key, so older backups may need it: "
                "choose another directory with --out"
            )
    for file, share in zip(files, shares, strict=True):
        write_whole(file, f"{share}\n".encode(), mode=0o600)
    message = (
        f"{keepers} shares in {out}: give each to a different person, and store them separately"
    )
    report("split", message, as_json=as_json, files=files, threshold=threshold)


@app.command()
def combine(
    shares: Annotated[list[Path], typer.Argument(help="Files that contain one share each.")],
    out: Annotated[Path, typer.Option(help="Where to write the master key.")],
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Recover the master key from its shares."""
    if out.exists():
        raise Refused(f"{out} exists already; choose another file with --out")
    key = combine_key([read_secret(path.read_bytes()) for path in shares])
    write_whole(out, key, mode=0o600)
    message = f"the master key is in {out}: a metadata node keeps it as master.key"
    report("combined", message, as_json=as_json, file=out)


@app.command()
def rotate(
    directory: Directory = ADMIN,
    as_json: Events = False,  # noqa: FBT002
    reseal: Annotated[  # noqa: FBT002
        bool,
        typer.Option("--reseal", help="Also re-encrypt existing data and retire the old keys."),
    ] = False,
    max_rate: MaxRate = "",
    detach: Detach = False,  # noqa: FBT002
    volume: Annotated[str, typer.Option(help="Only this volume. Default: all volumes.")] = "",
) -> None:
    """Rotate the keys that encrypt file data, in all volumes or in one.

    New writes use the new key. With --reseal, existing data is re-encrypted too, including
    snapshots and the trash. If that is interrupted, run the command again.

    If you take metadata backups, take one after --reseal: until then no space is freed, and the
    old ciphertext stays. In a cluster whose upgrade is unfinished, the earlier metadata backups
    may become unusable at once.
    """
    if not reseal:
        if max_rate:
            raise Refused("--max-rate limits re-encryption; add --reseal, or omit --max-rate")
        rotated = call_admin(directory, admin.KeyRotate(volume=volume))
        if not detach:
            wait_for_clients()
        message = (
            f"new chunks are encrypted with {describe_rotation(rotated, volume)}; existing chunks "
            "keep their key unless you use --reseal"
        )
        report("rotated", message, as_json=as_json, **admin.plain(rotated))
        return
    spec = {"volume": volume} if volume else {}
    done = resume_or_start(
        directory, RESEAL_JOB, spec=spec, rate=max_rate, as_json=as_json, detach=detach
    )
    if done is not None and not as_json:
        typer.echo("back up the metadata now: earlier backups need the data under the old keys")


def describe_rotation(rotated: admin.Rotated, volume: str) -> str:
    """Name the keys that a rotation of one volume, or of all, has created."""
    if volume:
        return f"key {rotated.version} of the volume {volume}"
    others = f" (and new keys of the other volumes: {rotated.volumes})" if rotated.volumes else ""
    return f"volume key {rotated.version}{others}"


@app.command("replace-master")
def replace_master(directory: Directory = ADMIN, as_json: Events = False) -> None:  # noqa: FBT002
    """Rotate the master key without downtime.

    Use this if the key or a metadata node may have been compromised. If it is interrupted, run it
    again.
    """
    if resume_or_start(directory, MASTER_KEY_JOB, as_json=as_json) is None or as_json:
        return
    typer.echo(
        "every running metadata node now has only the new master key. Save it with cfs "
        "key split or cfs admin backup --with-key\nold shares and copies only decrypt "
        "old backups: destroy them together with those backups"
    )
    with suppress(Refused):  # a root leader of an older release has no full backups
        for destination in call_admin(directory, admin.BackupStatus()).destinations:
            for line in old_keys(destination):
                typer.echo(one_line(f"{destination.location}: {line}"))


def split_key(key: bytes, keepers: int, threshold: int) -> list[str]:
    """Split a key into shares, any `threshold` of which reconstruct it. Raises Malformed."""
    if len(key) != MASTER_KEY_BYTES:
        raise Malformed(f"a master key has {MASTER_KEY_BYTES} bytes, not {len(key)}")
    if not 2 <= threshold <= keepers <= KEEPERS_MAX:
        raise Malformed("choose a threshold between 2 and the number of keepers (at most 255)")
    halves = [
        Shamir.split(threshold, keepers, key[:_HALF]),
        Shamir.split(threshold, keepers, key[_HALF:]),
    ]
    name = _fingerprint(key)
    shares = []
    for (index, first), (_, second) in zip(*halves, strict=True):
        body = f"{_TAG} {threshold} {index} {name} {(first + second).hex()}"
        shares.append(f"{body} {crc32c(body.encode()):08x}")
    return shares


def combine_key(shares: list[str]) -> bytes:
    """Reconstruct the master key from its shares. Raises Malformed, Refused."""
    parts: dict[int, bytes] = {}
    names: set[str] = set()
    needed = 0
    for share in shares:
        words = share.split()
        body, _, crc = " ".join(words).rpartition(" ")
        if len(words) != 6 or words[0] != _TAG or f"{crc32c(body.encode()):08x}" != crc:
            raise Malformed(
                f"'{body[:30]}...' is not a share, or was changed; copy the entire line"
            )
        needed = int(words[1])
        names.add(words[3])
        parts[int(words[2])] = bytes.fromhex(words[4])
    if len(names) != 1:
        raise Refused("these are shares of different keys; use shares from one 'cfs key split'")
    if len(parts) < needed:
        raise Refused(f"{len(parts)} different shares where {needed} are needed; add more")
    chosen = list(parts.items())[:needed]
    key = b"".join(
        Shamir.combine([(index, part[at : at + _HALF]) for index, part in chosen])
        for at in (0, _HALF)
    )
    if _fingerprint(key) != names.pop():
        raise Refused("the combined key fails its checksum: one of the shares is wrong")
    return key


def _fingerprint(key: bytes) -> str:
    return blake2b(key, digest_size=4).hexdigest()
