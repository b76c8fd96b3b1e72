"""Records the sessions of the console's file browser that were signed out, until they expire.

Such a session is a signed ticket that is stored nowhere, so every console asks here before it
accepts one. The table is one secret of the root group: a msgpack array [1, `SignOuts`].

A full table never forgets a sign-out. It replaces the oldest by a limit that also ends the sessions
which began earlier: those of the same user, or at the table's own limit those of all users.
"""

from __future__ import annotations

import msgspec

from cfs.core.api import admin
from cfs.core.formats import Format
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault

SIGN_OUTS_MAX = 2000
"""The most entries in the table, which is decrypted for every request of the file browser."""
USER_SIGN_OUTS_MAX = 100
"""The share of one user in those, so that no user can end the sessions of others."""
_FORMAT = Format(
    "the table of sign-outs", "the file browser refuses S3 keys", levels=(admin.SIGN_OUTS_LEVEL,)
)


class SignOut(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An ended session. Without an id, it stands for all of a user's that began no later."""

    user: str
    session_id: bytes
    began_ms: int
    expires_ms: int


class SignOuts(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The ended sessions, by their beginning."""

    entries: tuple[SignOut, ...] = ()
    began_ms: int = 0
    """All sessions that began no later have ended too."""

    def has(self, session: admin.FileSession) -> bool:
        """Return whether a session has ended."""
        return session.began_ms <= self.began_ms or any(
            entry.session_id == session.session_id
            if entry.session_id
            else session.began_ms <= entry.began_ms
            for entry in self.entries
            if entry.user == session.user
        )

    def adding(self, session: admin.FileSession, now_ms: int) -> SignOuts:
        """Return the table with a session ended, and without those that have expired."""
        if self.has(session):
            return self
        entries = [entry for entry in self.entries if entry.expires_ms > now_ms]
        entries.append(SignOut(**msgspec.structs.asdict(session)))
        entries.sort(key=lambda entry: entry.began_ms)
        own = [entry for entry in entries if entry.user == session.user]
        if len(own) > USER_SIGN_OUTS_MAX:
            first, second = own[:2]
            expires_ms = max(first.expires_ms, second.expires_ms)
            merged = msgspec.structs.replace(second, session_id=b"", expires_ms=expires_ms)
            entries = [merged if one is second else one for one in entries if one is not first]
        began_ms = entries.pop(0).began_ms if len(entries) > SIGN_OUTS_MAX else 0
        return SignOuts(entries=tuple(entries), began_ms=max(began_ms, self.began_ms))


SIGN_OUTS = StoredTable("sign-outs", SignOuts, _FORMAT, feature="a sign-out at all consoles")


class SignOutCommands:
    """Handles the commands for the sessions of the file browser on the root leader."""

    def __init__(self, replica: RootReplica, vault: Vault) -> None:
        self._replica = replica
        self._stored = Stored(SIGN_OUTS, replica, vault)
        self.table: Table = {admin.FileSessionEnd: self._end, admin.FileSessionCheck: self._check}

    async def _end(self, request: admin.FileSessionEnd, _by: str) -> admin.Done:
        now_ms = self._replica.earliest_ms()
        await self._stored.update(lambda table: table.adding(request.session, now_ms))
        return admin.Done()

    async def _check(self, request: admin.FileSessionCheck, _by: str) -> admin.FileSessionState:
        return admin.FileSessionState(ended=self._stored.get().has(request.session))
