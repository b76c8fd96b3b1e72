"""Keeps the seal: the key on which all temporary S3 keys and single sign-on sessions depend.

Such sessions have no record that a recovery could bring up to date, so every recovery discards the
seal instead. A seal counts only in the site term in which it was made, which covers failover and
failback. `cfs.core.root.rollback` deletes it, and the restore of a cluster clears it. The primary's
leader makes the next one when it is needed, and a secondary copies that with the access tables.
"""

from __future__ import annotations

import hmac

from cfs.core import levels
from cfs.core.api.s3 import Seal
from cfs.core.formats import Format
from cfs.core.kv import Reader
from cfs.core.root import records, sites
from cfs.fs.root.access.oidc import OIDC
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.net.ports import Entropy
from cfs.net.wrapping import MASTER_KEY_BYTES

_FORMAT = Format(
    "the seal of temporary keys",
    "gateways that run keep the one they have",
    levels=(levels.TEMPORARY_KEYS,),
)
SEAL = StoredTable(records.SECRET_SEAL, Seal, _FORMAT, feature="a temporary key")


def read_seal(vault: Vault, state: Reader) -> Seal:
    """Return the seal of the current site term; it is empty if there is none."""
    seal = SEAL.read(vault, state)
    return seal if seal.term == _term(state) else Seal()


def read_stamps(vault: Vault, state: Reader) -> dict[str, bytes]:
    """Return, for each OIDC rule, a value that changes whenever its sessions must end."""
    seal = read_seal(vault, state).key
    sources = OIDC.read(vault, state).sources() if seal else {}
    return {name: hmac.digest(seal, secret, "sha256") for name, (secret, _) in sources.items()}


class Seals:
    """Makes and replaces the seal on the root leader."""

    def __init__(self, replica: RootReplica, vault: Vault, entropy: Entropy) -> None:
        self._replica = replica
        self._vault = vault
        self._entropy = entropy
        self._stored = Stored(SEAL, replica, vault)

    async def provide(self) -> None:
        """Make a seal if there is none and this site may. Raises CfsError."""
        if self.is_due():
            await self._stored.update(lambda old: self._new() if self.is_due() else old)

    async def renew(self) -> None:
        """End all sessions; durable on return. Raises CfsError."""
        await self._stored.update(lambda _old: self._new())

    def is_due(self) -> bool:
        """Return whether `provide` would make a seal."""
        state = self._replica.state
        return (
            self._replica.require().level >= levels.TEMPORARY_KEYS
            and not sites.follows(state)
            and not read_seal(self._vault, state).key
        )

    def _new(self) -> Seal:
        key = self._entropy.random_bytes(MASTER_KEY_BYTES)
        return Seal(key=key, term=_term(self._replica.state))


def _term(state: Reader) -> int:
    """Return the number of the site's failovers, from 1. Forgetting the other site keeps it."""
    site = records.get(state, sites.SiteRecord, sites.SITE_KEY)
    return 1 if site is None else site.term
