"""Steps that grant and withdraw every kind of access, and the check that it stays withdrawn.

A user has a member's certificate, an API token, an S3 key, an SMB account and an OIDC rule, and is
on the allow list of a share. Withdrawing removes those, and makes the user's NFS export
read-only.
"""

from __future__ import annotations

import zlib

from cfs.core.root import commands
from cfs.fs.root.access import rights
from cfs.fs.root.access.api_tokens import TOKENS
from cfs.fs.root.access.nfs import EXPORTS
from cfs.fs.root.access.smb import SMB
from tests.sim.pairs import mishaps, sessions
from tests.sim.pairs.rig import Rig
from tests.sim.pairs.site import Site

NEVER_MS = 1 << 50
OTHERS = "@4100"


async def grant(rig: Rig) -> bool:
    site, user = rig.primary, rig.new_name("user")
    number = _number(user)
    await enrol(site, user)
    await site.command("api_token_create", name=user, role="viewer", valid_s=86_400)
    await site.command("s3_key_import", access=user, secret="s" * 8, user=user, uid=number, gid=1)
    await site.command("smb_user_add", name=user, uid=number, gid=1, secret=bytes(16))
    await _share(site, user, allow=[user, OTHERS], read_only=False)
    await sessions.add_rule(site, user)
    await sessions.issue(rig)
    rig.granted.append(user)
    return True


async def withdraw(rig: Rig) -> bool:
    if not rig.granted:
        return False
    site, user = rig.primary, rig.granted.pop()
    await site.command("revoke", name=user, role="client")
    (token,) = (t for t in (await site.command("api_token_list"))["tokens"] if t["name"] == user)
    await site.command("api_token_revoke", token_id=token["token_id"])
    await withdraw_replicated(site, user)
    await sessions.revoke(rig)
    rig.withdrawn.append(user)
    return True


async def withdraw_replicated(site: Site, user: str) -> None:
    """Withdraw the rights that both sites share."""
    await site.command("s3_key_remove", access=user)
    await _share(site, user, allow=[OTHERS], read_only=True)
    await site.command("smb_user_remove", name=user)
    await site.command("oidc_rule_remove", name=user)


async def withdraw_after_backup(rig: Rig) -> bool:
    return await grant(rig) and await mishaps.restore_after(rig, withdraw)


async def withdraw_diverged(rig: Rig) -> bool:
    return await grant(rig) and await mishaps.diverge_and_fail_back(rig, withdraw)


async def enrol(site: Site, name: str) -> None:
    """Record the certificate of a client, which the simulator's own clients do without."""
    await site.cluster.operate(
        commands.IssueCertificate(
            serial=_number(name), role="client", name=name, node_id=0, expires_ms=NEVER_MS, now_ms=1
        )
    )


def check(rig: Rig) -> None:
    """Check that the primary admits no user whose rights were withdrawn."""
    for user in rig.withdrawn:
        valid = valid_rights(rig.primary, user)
        rig.require(not valid, f"{rig.primary.name} has {valid} again")


def valid_rights(site: Site, user: str) -> list[str]:
    """Name the rights that a site gives a user."""
    server = site.cluster.root_server()
    vault, state = server.vault, server.replica.state
    names = [*rights.of_protocols(vault, state), *rights.of_cluster(vault, state, 0)]
    return [
        *(
            name
            for name in names
            if name in (f"client {user}", f"S3 key {user}", f"SMB user {user}", f"OIDC rule {user}")
        ),
        *("the token" for t in TOKENS.read(vault, state) if t.name == user and not t.revoked_ms),
        *("the allow list" for share in SMB.read(vault, state).shares if user in share.allow),
        *(
            "the export"
            for export in EXPORTS.read(vault, state).exports
            if export.network == network_of(user) and not export.read_only
        ),
    ]


async def _share(site: Site, user: str, *, allow: list[str], read_only: bool) -> None:
    await site.command("smb_share_add", name=user, path="/", allow=allow)
    await site.command("nfs_export_add", path="/", networks=[network_of(user)], read_only=read_only)


def _number(user: str) -> int:
    return 1_000_000 + zlib.crc32(user.encode()) % 1_000_000_000


def network_of(user: str) -> str:
    return f"192.0.2.{int(user.removeprefix('user')) % 256}/32"
