"""Client sessions: exactly-once numbered operations, with replies stored for retries.

An operation is applied if its number has no stored reply and is not below the client's
acknowledgement (`acked`). A retry gets the stored reply. Numbers may arrive out of order: a flush
that a recall waits for must not queue behind an operation that waits for a recall, so a client
sends independent operations in parallel.

A retryable refusal (a lock, or a lease still held) is not stored. Its number stays open, and the
rest of the request is refused in the same way. In a *chained* request, everything after the first
stored failure fails with EIO (`SKIPPED`), and the client decides what to resend.

Expiry revokes WRITE leases and file locks and refuses operations until the session reopens. Numbers
and replies are kept, so a returning client can retry operations whose outcome it does not know.
They are deleted only when no such operation exists (`forget`), never because of their age.

A stored reply includes the text of its error, which therefore counts in the state digest. Do not
reword the error messages of client operations: replicas that run different releases would diverge.
"""

from __future__ import annotations

import errno

from msgspec.structs import replace

from cfs.core.api.meta import (
    Acquire,
    Commit,
    Create,
    OpResult,
    ReserveInos,
)
from cfs.core.errors import (
    CfsError,
    Corrupt,
    FsError,
    Malformed,
    Retryable,
    SessionExpired,
)
from cfs.core.kv import Reader
from cfs.core.levels import Newer
from cfs.core.meta import (
    file_locks,
    keys,
    last_writer,
    leases,
    lost_delegations,
    receipts,
    reservations,
    watching,
    work,
)
from cfs.core.meta.commands import (
    ClientOp,
    ClientOps,
    DropLeases,
    ExpireSession,
    ForgetSession,
    GrantCredit,
    NoteDrained,
    OpenSession,
    ParkSession,
    RecordEarlyLosses,
    Refuse,
    ResumeSession,
    RevokeLeases,
    RevokeLocks,
)
from cfs.core.meta.draft import Draft
from cfs.core.meta.operations import OPERATIONS
from cfs.core.meta.records import SESSION, Codec, Session
from cfs.core.meta.results import Done, Opened, Refused

ANSWERS_MAX = 1 << 14
"""The most replies stored per session; unacknowledged ones beyond it are dropped."""

ANSWER = Codec(OpResult)
SKIPPED = FsError(errno.EIO, "an operation before it failed").to_wire()
"""The error for an operation skipped because an earlier one in its chained request failed.

It was not attempted, so it had no effect.
"""


def find(kv: Reader, session: int) -> Session | None:
    """Return a client session's record, or None."""
    value = kv.get(keys.session(session))
    return None if value is None else SESSION.decode(value)


def answer(kv: Reader, session: int, seq: int) -> OpResult | None:
    """Return the reply stored for retries of a client's metadata operation, or None."""
    value = kv.get(keys.answer(session, seq))
    return None if value is None else ANSWER.decode(value)


def run(draft: Draft, command: ClientOps) -> list[OpResult]:
    """Apply a client session's batch of operations, committing each one's changes separately."""
    if command.volume is not None:
        reservations.begin(draft)
    draft.volume = command.volume
    results = _run(draft, command)
    draft.volume = None
    return results


def _run(draft: Draft, command: ClientOps) -> list[OpResult]:
    session = find(draft, command.session)
    if session is None or not session.open:
        error = SessionExpired(f"session {command.session} is not open in this shard").to_wire()
        return [OpResult(error=error)] * len(command.ops)
    results: list[OpResult] = []
    applied = session.applied
    broken = False
    for seq, op in enumerate(command.ops, command.first_seq):
        if seq < session.acked:
            results.append(_already_acked(command.session, seq))
            continue
        stored = answer(draft, command.session, seq) if seq <= session.applied else None
        if stored is not None:
            results.append(stored)
            broken = broken or stored.error is not None
            continue
        if broken and command.chained:
            result = OpResult(error=SKIPPED)
            draft.put(keys.answer(command.session, seq), ANSWER.encode(result, draft.state.epoch))
            draft.commit(changed=False)
            results.append(result)
            applied = max(applied, seq)
            continue
        try:
            work.check_left(draft)
            if session.first_loss and (command.chained or _is_buffered(op)):
                draft.usage_changes.first_loss = session.first_loss
            result = _apply(draft, command.session, seq, op)
        except Retryable as error:
            draft.rollback()
            refused = OpResult(error=error.to_wire())
            results.extend([refused] * (len(command.ops) - len(results)))
            break
        results.append(result)
        broken = broken or result.error is not None
        applied = max(applied, seq)
    acked = max(session.acked, min(command.acked, applied + 1), applied + 1 - ANSWERS_MAX)
    _delete_answers(draft, command.session, session.acked, acked)
    if (applied, acked) != (session.applied, session.acked):
        if any(type(op) is ReserveInos for op in command.ops):
            session = find(draft, command.session) or session
        after = replace(session, applied=applied, acked=acked)
        draft.put(keys.session(command.session), SESSION.encode(after, draft.state.epoch))
        draft.commit(changed=False)
    return results


def _is_buffered(op: ClientOp) -> bool:
    """Return whether an operation commits earlier writes, unlike an `fallocate` or a clone."""
    return type(op) is Commit and op.ctime_ns is not None


def is_open(kv: Reader, session_id: int, seq: int) -> bool:
    """Return whether a client operation's sequence number is neither answered nor acknowledged."""
    session = find(kv, session_id)
    return session is not None and seq >= session.acked and answer(kv, session_id, seq) is None


def record(draft: Draft, session_id: int, seq: int, result: OpResult) -> None:
    """Store the reply to a client's metadata operation, so that a retry gets the same one.

    The operation must not be answered or acknowledged yet.
    """
    session = find(draft, session_id)
    assert session is not None
    since = draft.state.epoch
    draft.put(keys.answer(session_id, seq), ANSWER.encode(result, since))
    applied = max(session.applied, seq)
    after = replace(session, applied=applied)
    draft.put(keys.session(session_id), SESSION.encode(after, since))


def refuse(draft: Draft, command: Refuse) -> Refused:
    """Store a refusal as an operation's reply, unless it already has a reply."""
    if is_open(draft, command.session, command.seq):
        record(draft, command.session, command.seq, command.answer)
    stored = answer(draft, command.session, command.seq)
    return Refused(answer=stored or _already_acked(command.session, command.seq))


def drop_leases(draft: Draft, command: DropLeases | RevokeLeases) -> Done:
    """Revoke the listed WRITE leases if the client session still holds them."""
    for ino in command.inos:
        if leases.holder(draft, ino) == command.session:
            leases.revoke(draft, command.session, ino)
    return Done()


def grant_credit(draft: Draft, command: GrantCredit) -> Done:
    """Record that a session may return with changes under the leases that it is about to lose.

    A client without a grace period has acknowledged none, and a suspended lease covers none.
    """
    owner, inos = command.session, command.inos
    session = find(draft, owner)
    if session is None or session.no_grace:
        return Done()
    held = leases.held_by(draft, owner) if inos is None else dict.fromkeys(inos)
    if not session.first_loss and any(
        leases.holder(draft, ino) == owner and not leases.is_suspended(draft, owner, ino)
        for ino in held
    ):
        _store(draft, owner, replace(session, first_loss=draft.state.limits + 1))
    return Done()


def record_early_losses(draft: Draft, command: RecordEarlyLosses) -> Done:
    """Record the credit and the histories for leases that a session lost at a lower level."""
    owner = command.session
    session = find(draft, owner)
    if session is None or not session.open or session.no_grace:
        return Done()
    if not session.first_loss:
        _store(draft, owner, replace(session, first_loss=draft.state.limits + 1))
    for loss in command.losses:
        if (inode := draft.find(loss.ino)) is not None and inode.version == loss.version:
            lost_delegations.restart(draft, owner, loss.ino, inode, is_exact=True)
    return Done()


def revoke_leases(draft: Draft, command: RevokeLeases) -> Done:
    """Revoke WRITE leases, and count the revocation so that no leader believes older claims."""
    session = find(draft, command.session)
    if session is None or not session.open:
        return Done()
    after = replace(session, revocations=session.revocations + 1)
    draft.put(keys.session(command.session), SESSION.encode(after, draft.state.epoch))
    return drop_leases(draft, command)


def revoke_locks(draft: Draft, command: RevokeLocks) -> Done:
    """Revoke a session's locks and WRITE lease on a file, and keep that for its client to learn."""
    session = find(draft, command.session)
    if session is not None and session.open:
        lost = tuple(sorted({*session.lost_locks, command.ino}))
        _store(draft, command.session, replace(session, lost_locks=lost))
        file_locks.drop_session(draft, command.session, command.ino)
    return revoke_leases(draft, RevokeLeases(session=command.session, inos=(command.ino,)))


def park(draft: Draft, command: ParkSession) -> Done:
    """Record a session's silence and pins. It counts as a revocation of its READ leases."""
    session = find(draft, command.session)
    if session is not None and session.open:
        parked = replace(session, silent_since_ns=command.since_ns, pins=command.pins)
        _store(draft, command.session, parked)
    return revoke_leases(draft, RevokeLeases(session=command.session, inos=()))


def resume(draft: Draft, command: ResumeSession) -> Done:
    """Record that a session's client has returned, and which revocations it knows."""
    session = find(draft, command.session)
    if session is not None:
        lost = () if command.revocations == session.revocations else session.lost_locks
        resumed = replace(session, silent_since_ns=0, pins=(), lost_locks=lost)
        _store(draft, command.session, resumed)
    return Done()


def note_drained(draft: Draft, command: NoteDrained) -> Done:
    """Record that a session has no queued operation under the leases that it has lost."""
    session = find(draft, command.session)
    if session is not None and session.drained < command.revocations <= session.revocations:
        _store(draft, command.session, replace(session, drained=command.revocations))
    return Done()


def _store(draft: Draft, session_id: int, session: Session) -> None:
    draft.put(keys.session(session_id), SESSION.encode(session, draft.state.epoch))


def open_session(draft: Draft, command: OpenSession) -> Opened:
    """Open a new session, reopen an expired one, or report the leases of an open one."""
    session = find(draft, command.session)
    if session is None:
        session = Session(command.name, True, draft.now, 0, 1)
    elif session.open:
        held = leases.held_by(draft, command.session)
        return Opened(applied_seq=session.applied, expired=False, leases=tuple(held))
    else:
        session = replace(session, open=True, opened_hlc=draft.now)
    session = replace(session, no_grace=command.no_grace, of_gateway=command.of_gateway)
    draft.put(keys.session(command.session), SESSION.encode(session, draft.state.epoch))
    return Opened(applied_seq=session.applied, expired=session.applied > 0, leases=())


def expire(draft: Draft, command: ExpireSession) -> Done:
    """Expire a client session, revoking its WRITE leases and file locks."""
    session = find(draft, command.session)
    if session is None or not session.open:
        return Done()
    for ino in leases.held_by(draft, command.session):
        leases.revoke(draft, command.session, ino)
    file_locks.drop_session(draft, command.session)
    after = replace(session, open=False, silent_since_ns=0, pins=(), lost_locks=())
    draft.put(keys.session(command.session), SESSION.encode(after, draft.state.epoch))
    return Done()


def forget(draft: Draft, command: ForgetSession) -> Done:
    """Delete an expired session and its replies, unless the client may still retry an operation."""
    session = find(draft, command.session)
    if session is None or session.open or session.applied > command.answered:
        return Done()
    _delete_answers(draft, command.session, session.acked, session.applied + 1)
    draft.delete(keys.session(command.session))
    return Done()


def _delete_answers(draft: Draft, session: int, first: int, stop: int) -> None:
    """Delete the replies `[first, stop)`. A client can skip any amount of numbers."""
    if stop - first <= ANSWERS_MAX:
        doomed = [keys.answer(session, seq) for seq in range(first, stop)]
    else:
        stored = draft.scan(keys.answer(session, first), keys.answer(session, stop))
        doomed = [key for key, _ in stored]
    for key in doomed:
        draft.delete(key)


def _apply(draft: Draft, session: int, seq: int, op: ClientOp) -> OpResult:
    key = keys.answer(session, seq)
    since = draft.state.epoch
    try:
        if request_id := receipts.request_id_of(op):
            receipts.check_new(draft, request_id)
            receipts.store(draft, request_id)
        outcome = OPERATIONS[type(op)].apply(draft, session, op)
        result = OpResult(ino=outcome) if isinstance(outcome, int) else OpResult(attrs=outcome)
        if request_id and type(op) is Create and op.in_receipt:
            receipts.name_inode(draft, request_id, result.attrs[0].ino)
        if type(op) is Acquire:
            own = tuple(last_writer.own_since(draft.inode(a.ino), session) for a in result.attrs)
            result = replace(result, own_since=own if any(own) else ())
        lost_delegations.observe(draft, session, op, result.attrs)
        if draft.state.event_clock:
            watching.observe(draft, session, op, result.attrs)
        draft.put(key, ANSWER.encode(result, since))
        draft.usage_changes.enforced = True
        draft.commit()
    except (Retryable, Corrupt, Newer):
        raise
    except CfsError as error:
        result = OpResult(error=error.to_wire())
    except OverflowError as error:
        result = OpResult(
            error=FsError(errno.EINVAL, f"a number is out of range: {error}").to_wire()
        )
    else:
        return result
    draft.rollback()
    draft.put(key, ANSWER.encode(result, since))
    draft.commit(changed=False)
    return result


def _already_acked(session: int, seq: int) -> OpResult:
    error = Malformed(f"the reply to operation {seq} of session {session} was already acknowledged")
    return OpResult(error=error.to_wire())
