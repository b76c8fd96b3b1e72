"""Administrative commands for the audit log."""

from __future__ import annotations

from typing import Any

import msgspec

from cfs.core.api.admin.request import Done, Request, Rules
from cfs.core.api.audit import AUDIT_LEVEL
from cfs.core.api.audit import Entry as AuditEntry


class AuditPage(msgspec.Struct, frozen=True, kw_only=True):
    """Audit entries, oldest first, with the first number, last number and last digest of all."""

    entries: tuple[AuditEntry, ...]
    first: int
    last: int
    digest: str


class AuditList(Request[AuditPage], frozen=True, kw_only=True):
    """List the audit entries after number `after`, or the newest ones if it is None."""

    RULES = Rules("audit_list", audited=False, level=AUDIT_LEVEL, feature="the audit log")

    after: int | None = None
    limit: int = 50


class AuditNote(Request[Done], frozen=True, kw_only=True):
    """Record an action that the caller carries out without any other administrative command."""

    RULES = Rules("audit_note")

    action: str
    arguments: dict[str, Any] = {}
