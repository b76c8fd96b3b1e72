"""Every EIO, ESTALE and lost operation needs an injected fault that explains it.

The history excuses a client's unsynced changes once the client reports a loss, so without this
check a loss on a healthy cluster would excuse itself. The chain of explanation is strict:

* A client loses acknowledged changes, or gets EIO or ESTALE, only after its session has expired or
  leases were revoked. It loses locks only with its session, or on a file that a leader has named.
* These happen, and an operation fails without a response, only after a fault was injected.
  The actions of an operator are not faults.
"""

from __future__ import annotations

import errno
import re
from typing import Any

from cfs.core.errors import CfsError, FsError
from tests.sim.engine import CURRENT

LOSSES = frozenset({"operation_lost", "data_lost"})
OPERATOR_ACTIONS = frozenset(
    {
        "collect",
        "hand_over",
        "join",
        "leave",
        "level",
        "meta_join",
        "profile",
        "quota",
        "rebalance",
        "snapshot",
    }
)


class Explanations:
    """Collects the errors of one simulation that no injected fault explains."""

    def __init__(self, trace: Any) -> None:
        self.violations: list[str] = []
        self._trace = trace
        self._expired: set[Any] = set()
        """The client processes that have lost a session."""
        self._revoked: set[Any] = set()
        """The client processes that have lost leases, with or without their session."""
        self._unlocked: set[str] = set()
        """The inodes on which a leader has revoked locks."""
        trace.listener = self._logged

    def has_expired(self) -> bool:
        """Return whether the currently running simulated client has lost a session or leases."""
        return CURRENT.get() in self._revoked

    def check_error(self, error: CfsError, what: str) -> None:
        """Check that an injected fault explains an error that a simulated client received."""
        if not isinstance(error, FsError):
            self._require(f"{what}: {error!r}", explained=self._injected())
        elif error.errno in {errno.EIO, errno.ESTALE}:
            self.needs_expiry(f"{what}: {error!r}")

    def needs_expiry(self, what: str) -> None:
        """Report an error as a test failure unless the client's session expiry explains it."""
        self._require(what, explained=self.has_expired())

    def _logged(self, event: str, fields: str) -> None:
        if event == "session_expired":
            self._expired.add(CURRENT.get())
        if event in {"session_expired", "leases_revoked"}:
            self._revoked.add(CURRENT.get())
            self._require(f"{event} {fields}", explained=self._injected())
        elif event == "locks_revoke":
            self._unlocked.add(_ino(fields))
        elif event == "locks_lost":
            is_revoked = _ino(fields) in self._unlocked and self._injected()
            is_expired = CURRENT.get() in self._expired
            self._require(f"{event} {fields}", explained=is_revoked or is_expired)
        elif event in LOSSES:
            self.needs_expiry(f"{event} {fields}")

    def _injected(self) -> bool:
        kinds = (name[6:] for name in self._trace.counts if name.startswith("fault "))
        return any(kind not in OPERATOR_ACTIONS for kind in kinds)

    def _require(self, what: str, *, explained: bool) -> None:
        process = CURRENT.get()
        if not explained and process.up:  # a killed process may fail in any way
            self.violations.append(f"no fault explains this at {process.name}: {what}")


def _ino(fields: str) -> str:
    found = re.search(r"\bino\W+(\d+)", fields)
    assert found is not None, fields
    return found[1]
