"""Explores every interleaving of the lease machines of `cfs.core.leases` on one inode.

The machines make every decision about the inode. This module stands in for the code around them:
the network, the Raft log, the latch, and the sessions' trust and reassertion.

Any message may be delivered next, so a lost one is one that is never chosen, and a turn is a recall
that is chosen late. A sender that stops waiting is a *fault*, as are stalls, long silences, leader
changes and the upgrade to numbered grants. Time appears in one assumption: a leader revokes leases
only after their client has stopped trusting them.

In every state, each trusted lease must be on record and cover nothing stale, and some step must be
possible while a request is unanswered. No WRITE lease may be revoked without a rival, and none may
be on record as suspended while its client may make changes. A `stat`, which is a read that may
flush the writer instead of recalling it, must see every operation that was queued before it.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from cfs.core.api.meta import Lease
from cfs.core.leases import leader as rules
from cfs.core.leases.client import Action, ClientLease, State
from cfs.core.leases.leader import LeaderLease
from cfs.core.meta.records import Holder

READ, WRITE, OPEN = int(Lease.READ), int(Lease.WRITE), int(Lease.OPEN)
CLOSED = sys.maxsize
SERVED, LAPSED, UNASSERTED, ABSENT = "served", "lapsed", "unasserted", "absent"
"""The state of a session at the leader. It has stopped waiting for an absent one."""
PARKED = "parked"
"""The state of a session for which no later leader waits either."""
REQUESTS = "read change acquire evict drop hand_back idle"
FAULTS = "timeout stall election upgrade"


class Violation(Exception):
    """An invariant does not hold; the message lists the steps that lead there."""


class Value(msgspec.Struct, frozen=True, gc=False, order=True, omit_defaults=True):
    def __str__(self) -> str:
        return str(msgspec.to_builtins(self))


class Message(Value):
    kind: str
    session: int
    token: int = 0
    modes: int = 0
    number: int = 0
    """The number of a grant, a generation, or the requests left after a `queue` or `stat`."""
    holder: int = -1
    """The session that is to flush for a `stat`, or has done so."""
    revocations: int = 0
    downgrades: bool = False
    renews: bool = False
    terms_ago: int = 0
    """The elections since a reassertion was copied. Its sender answers each new challenge."""
    is_stale: bool = False
    is_awaited: bool = True


class Change(Value):
    """A mutation that the leader has begun."""

    request: Message
    is_latched: bool
    stage: str = "queued"


class Client(Value):
    lease: tuple[Any, ...] = astuple(ClientLease())
    newest: int = 0
    floor: int = 0
    is_trusted: bool = True
    is_stale: bool = False
    recall: Message | None = None
    has_surrendered: bool = False
    revocations: int = 0
    generation: int = 1
    abandoned: tuple[int, ...] = ()


class Session(Value):
    status: str = SERVED
    revocations: int = 0
    generation: int = 0


class World(Value, cache_hash=True):
    clients: tuple[Client, ...]
    sessions: tuple[Session, ...]
    requests_left: int
    faults_left: int
    is_numbered: bool
    lease: tuple[Any, ...] = astuple(LeaderLease())
    holder: Holder | None = None
    is_suspended: bool = False
    """Whether the record of `holder` is marked as suspended."""
    network: tuple[Message, ...] = ()
    changes: tuple[Change, ...] = ()
    log: tuple[Message, ...] = ()
    """The entries that are proposed but not applied."""

    @property
    def writer(self) -> int | None:
        return None if self.holder is None else self.holder.session

    def send(self, message: Message) -> World:
        return replace(self, network=tuple(sorted((*self.network, message))))

    def take(self, message: Message) -> World:
        return replace(self, network=_without(self.network, message))

    def propose(self, entry: Message) -> World:
        return replace(self, log=(*self.log, entry))

    def queued(self, session: int) -> bool:
        """Return whether a client has operations that are not committed."""
        return any((m.kind, m.session) == ("queued", session) for m in self.network)

    def revoked(self) -> World:
        return replace(self, holder=None, is_suspended=False)

    def client(self, number: int, machine: ClientLease | None = None, **fields: Any) -> World:
        if machine is not None:
            fields["lease"] = astuple(machine)
            if not machine.modes:
                fields["is_stale"] = False
        return replace(self, clients=_with(self.clients, number, fields))

    def session(self, number: int, **fields: Any) -> World:
        return replace(self, sessions=_with(self.sessions, number, fields))

    def leader(self, machine: LeaderLease) -> World:
        ordered = tuple(tuple(sorted(sessions)) for sessions in astuple(machine))
        return replace(self, lease=ordered)


Steps = Iterator[tuple[Any, World]]


def begin(modes: tuple[int, ...], *, requests: int, faults: int, is_numbered: bool) -> World:
    """Return a quiet world in which each client has been granted some modes."""
    world = World(
        (Client(),) * len(modes), (Session(),) * len(modes), requests, faults, is_numbered
    )
    for session, held in enumerate(modes):
        mine, theirs = ClientLease(), LeaderLease(*world.lease)
        if held & WRITE:
            world = replace(world, holder=rules.acquired(None, session, int(is_numbered)))
        if held & READ:
            theirs.grant(session, world.writer, READ)
        if held:
            mine.granted(1, 0, held, 1)
        world = world.client(session, mine, newest=1).leader(theirs)
    return world


def explore(start: World, kinds: str) -> tuple[int, set[State]]:
    """Visit every world that these kinds of requests and faults reach. Raises Violation.

    Returns their number, and the states that the clients' leases had.
    """
    allowed = frozenset(kinds.split())
    parents: dict[World, World | None] = {start: None}
    queue, leases = deque([start]), set()
    while queue:
        world = queue.popleft()
        leases.update(client.lease for client in world.clients)
        following = [after for _, after in _progress(world)]
        if problem := _check(world, is_stuck=not following):
            raise Violation("\n".join([*_path(parents, world, allowed), problem]))
        following += [after for _, after in _choices(world, allowed)]
        for after in following:
            if after not in parents:
                parents[after] = world
                queue.append(after)
    return len(parents), {ClientLease(*lease).state for lease in leases}


def _check(world: World, *, is_stuck: bool) -> str:
    theirs = LeaderLease(*world.lease)
    for session, client in enumerate(world.clients):
        mine = ClientLease(*client.lease)
        if is_stuck and mine.state not in {State.NONE, State.READ, State.WRITE, State.SUSPENDED}:
            return f"client {session} stays {mine.state.name}"
        if world.is_suspended and world.writer == session and mine.is_writable:
            return f"client {session} trusts a grace period that it has waived"
        if not (client.is_trusted and mine.modes):
            continue
        if client.is_stale:
            return f"client {session} trusts a stale cache"
        is_recorded = session in theirs.readers or world.sessions[session].status == UNASSERTED
        if world.writer != session and (mine.is_writable or not is_recorded):
            return f"client {session} trusts a lease that is not on record"
    for entry in world.log:
        is_loss = entry.kind == "revoke" and entry.modes & WRITE and entry.session == world.writer
        if is_loss and not _has_rival(world, entry.session):
            return f"client {entry.session} loses its WRITE lease without a rival"
    if any(message.kind == "stale stat" for message in world.network):
        return "a reader trusts a state that lacks a completed operation"
    if is_stuck and (world.network or world.changes or theirs.changing or theirs.recalled):
        return "a request is never answered"
    return ""


def _has_rival(world: World, session: int) -> bool:
    requests = (*world.network, *(change.request for change in world.changes))
    kinds = {"read", "flushed", "change", "acquire"}
    return any(m.session != session and m.kind in kinds for m in requests)


def _path(parents: dict[World, World | None], world: World, allowed: frozenset[str]) -> list[str]:
    steps: list[str] = []
    while (parent := parents[world]) is not None:
        possible = (*_progress(parent), *_choices(parent, allowed))
        steps.append(" ".join(map(str, next(step for step, after in possible if after == world))))
        world = parent
    return steps[::-1]


def _progress(world: World) -> Steps:
    """Yield the steps that finish work which has begun."""
    for message in world.network:
        for after in _RECEIVERS[message.kind](world.take(message), message):
            yield ("deliver", message), after
    for session in range(len(world.clients)):
        yield from _client_continues(world, session)
    for change in world.changes:
        yield from _change_continues(world, change)
    yield from _recalls_begin(world)
    for session in _unanswered_recalls(world):
        if world.sessions[session].status == PARKED:  # its grace period is over
            yield ("revocation of", session), _revoke(_disown_recall(world, session), session)
    if world.log:
        yield ("apply", world.log[0]), _apply(replace(world, log=world.log[1:]), world.log[0])


def _choices(world: World, allowed: frozenset[str]) -> Steps:
    """Yield the new requests and faults that the bounds still allow."""
    if world.requests_left:
        spent = replace(world, requests_left=world.requests_left - 1)
        for session, client in enumerate(world.clients):
            if client.is_trusted:
                yield from (step for step in _requests(spent, session) if step[0][0] in allowed)
    if "forget" in allowed:
        yield from _forgetting(world)
    if world.faults_left:
        spent = replace(world, faults_left=world.faults_left - 1)
        if "timeout" in allowed:
            yield from _timeouts(spent)
        if "copy" in allowed:
            for message in (m for m in world.network if m.kind == "reassert"):
                yield ("copy of", message), spent.send(replace(message, is_awaited=False))
        if "stall" in allowed:
            yield from _stalls(spent)
        if "silence" in allowed:
            yield from _silences(spent)
        if "election" in allowed:
            yield ("election",), _election(spent)
        if "upgrade" in allowed and not world.is_numbered:
            yield ("upgrade",), replace(spent, is_numbered=True)


# --- clients


def _requests(world: World, session: int) -> Steps:
    client = world.clients[session]
    token, mine = client.newest + 1, ClientLease(*client.lease)
    asked = world.client(session, newest=token)
    yield ("read", session), asked.send(Message("read", session, token))
    yield ("change", session), world.send(Message("change", session))
    if not mine.is_writable and mine.acquire() is Action.SEND:
        request = Message("acquire", session, token, number=token * world.is_numbered)
        yield ("acquire", session), asked.client(session, mine).send(request)

    mine = ClientLease(*client.lease)
    yield ("stat", session), asked.send(Message("stat", session, token, number=world.requests_left))
    if mine.is_writable:
        yield ("queue", session), world.send(Message("queued", session, number=world.requests_left))
    if world.is_numbered and mine.give_up(client.newest) is Action.SEND:
        request = Message("give up", session, number=token)
        yield ("give_up", session), world.client(session, mine).send(request)
    if not world.queued(session):
        yield from _releases(world, session)


def _releases(world: World, session: int) -> Steps:
    client = world.clients[session]
    token, mine = client.newest + 1, ClientLease(*client.lease)
    asked = world.client(session, newest=token)
    if mine.modes:
        (mine.release if mine.modes & WRITE else mine.lose)(client.newest)
        yield ("evict", session), world.client(session, mine)

    mine = ClientLease(*client.lease)
    drop = Message("drop", session, modes=mine.send_drop(READ | OPEN), number=client.generation)
    yield ("drop", session), world.client(session, mine).send(drop)

    mine = ClientLease(*client.lease)
    if mine.hand_back(client.newest) is Action.SEND:
        request = Message("hand back", session, number=token * world.is_numbered)
        yield ("hand_back", session), world.client(session, mine).send(request)

    mine = ClientLease(*client.lease)
    if world.is_numbered and mine.downgrade(client.newest) is Action.SEND:
        request = Message("release", session, number=token, downgrades=True)
        yield ("idle", session), world.client(session, mine).send(request)

    mine = ClientLease(*client.lease)
    if mine.is_resumable:
        yield ("resume", session), asked.send(Message("resume", session, token))
    if mine.suspend(client.newest) is Action.SEND:
        request = Message("suspend", session, number=token)
        yield ("suspend", session), world.client(session, mine).send(request)


def _forgetting(world: World) -> Steps:
    """Yield the worlds in which a client has discarded the machine of an uncached inode."""
    messages = (*world.network, *(change.request for change in world.changes))
    for session, client in enumerate(world.clients):
        tokens = (m.token for m in messages if m.session == session and m.token)
        if ClientLease(*client.lease).is_obsolete(min(tokens, default=client.newest + 1)):
            yield ("forget", session), world.client(session, ClientLease())


def _client_continues(world: World, session: int) -> Steps:
    client = world.clients[session]
    mine = ClientLease(*client.lease)
    if mine.send_release(client.newest, is_numbered=world.is_numbered) is Action.SEND:
        release = Message("release", session, number=(client.newest + 1) * world.is_numbered)
        yield ("release by", session), world.client(session, mine).send(release)

    mine, recall = ClientLease(*client.lease), client.recall
    if recall is not None and not (client.has_surrendered or world.queued(session)):
        mine.surrender(client.newest, client.floor, downgrades=recall.downgrades)
        yield ("surrender by", session), world.client(session, mine, has_surrendered=True)
    elif recall is not None and client.has_surrendered:
        mine.answer(client.newest)
        after = world.client(session, mine, recall=None, has_surrendered=False)
        answer = replace(recall, kind="answer")
        yield ("answer by", session), after.send(answer) if recall.is_awaited else after

    is_served = world.sessions[session].status == SERVED and client.is_trusted
    if client.floor != CLOSED and (client.abandoned or not is_served):
        request = Message(
            "reassert",
            session,
            modes=ClientLease(*client.lease).modes,
            number=client.generation,
            revocations=client.revocations,
        )
        yield ("reassertion by", session), world.client(session, floor=CLOSED).send(request)


def _on_read_reply(world: World, reply: Message) -> Iterator[World]:
    client = world.clients[reply.session]
    mine = ClientLease(*client.lease)
    if reply.modes:
        action = mine.granted(reply.token, client.floor, READ, client.newest)
        is_cached = action is Action.CACHE
    else:
        is_cached = mine.covers(reply.token, client.floor)
    is_stale = client.is_stale or (is_cached and reply.is_stale)
    yield world.client(reply.session, mine, is_stale=is_stale)


def _on_grant(world: World, reply: Message) -> Iterator[World]:
    client = world.clients[reply.session]
    mine = ClientLease(*client.lease)
    action = mine.granted(reply.token, client.floor, WRITE, client.newest)
    if action is not Action.WAIT:
        mine.acquire_ended()
        is_stale = client.is_stale or (action is Action.CACHE and reply.is_stale)
        yield world.client(reply.session, mine, is_stale=is_stale)


def _on_recall(world: World, recall: Message) -> Iterator[World]:
    client = world.clients[recall.session]
    mine = ClientLease(*client.lease)
    if not mine.recalled:
        mine.recall(client.newest, writes=bool(recall.modes & WRITE))
        yield world.client(recall.session, mine, recall=recall)


def _on_released(world: World, reply: Message) -> Iterator[World]:
    client = world.clients[reply.session]
    mine = ClientLease(*client.lease)
    mine.released(client.newest)
    yield world.client(reply.session, mine)


def _on_suspended(world: World, reply: Message) -> Iterator[World]:
    mine = ClientLease(*world.clients[reply.session].lease)
    mine.suspended()
    yield world.client(reply.session, mine)


def _on_resumed(world: World, reply: Message) -> Iterator[World]:
    mine = ClientLease(*world.clients[reply.session].lease)
    mine.resumed(reply.token)
    yield world.client(reply.session, mine)


def _on_handed_back(world: World, reply: Message) -> Iterator[World]:
    yield world.client(reply.session, recall=Message("recall", reply.session, is_awaited=False))


def _on_given_up(world: World, reply: Message) -> Iterator[World]:
    client = world.clients[reply.session]
    mine = ClientLease(*client.lease)
    mine.answer(client.newest)
    yield world.client(reply.session, mine)


def _on_flush(world: World, flush: Message) -> Iterator[World]:
    yield world.send(replace(flush, kind="flushed", holder=-1))  # refused, or timed out
    if not world.queued(flush.holder):
        yield world.send(replace(flush, kind="flushed"))


def _on_dropped(world: World, reply: Message) -> Iterator[World]:
    client = world.clients[reply.session]
    mine = ClientLease(*client.lease)
    mine.dropped(client.newest)
    yield world.client(reply.session, mine)


def _on_reasserted(world: World, reply: Message) -> Iterator[World]:
    client = world.clients[reply.session]
    mine = ClientLease(*client.lease)
    abandoned = tuple(sent_in for sent_in in client.abandoned if sent_in >= reply.number)
    for _ in range(len(client.abandoned) - len(abandoned)):
        mine.dropped(client.newest)
    if reply.modes or (reply.revocations != client.revocations and mine.modes == READ):
        mine.lose(client.newest)
    yield world.client(
        reply.session,
        mine,
        floor=client.newest,
        abandoned=abandoned,
        revocations=reply.revocations,
        is_trusted=client.is_trusted or reply.renews,
    )


# --- the leader


def _is_served(world: World, request: Message) -> bool:
    return world.sessions[request.session].status == SERVED


def _on_read(world: World, request: Message) -> Iterator[World]:
    theirs, session = LeaderLease(*world.lease), request.session
    if _is_served(world, request) and not theirs.conflicts(session, world.writer, changes=False):
        modes = theirs.grant(session, world.writer, READ) & READ
        yield world.leader(theirs).send(Message("read reply", session, request.token, modes))


def _on_stat(world: World, request: Message) -> Iterator[World]:
    writer = world.writer
    if writer is not None and LeaderLease(*world.lease).may_flush(request.session, writer):
        yield world.send(replace(request, kind="flush", holder=writer))
    else:
        yield world.send(replace(request, kind="flushed"))


def _on_flushed(world: World, request: Message) -> Iterator[World]:
    if _is_served(world, request) and not _must_recall(world, request):
        others = (m for m in world.network if m.kind == "queued" and m.session != request.session)
        kind = "stale stat" if any(m.number > request.number for m in others) else "read reply"
        yield world.send(Message(kind, request.session, request.token))


def _must_recall(world: World, stat: Message) -> bool:
    if world.writer is None or world.writer == stat.session:
        return False
    flushed = None if stat.holder < 0 else stat.holder
    return not LeaderLease(*world.lease).is_flushed(world.writer, flushed)


def _on_queued(world: World, operation: Message) -> Iterator[World]:
    if _is_served(world, operation):
        yield _apply_change(world, operation)


def _on_give_up(world: World, request: Message) -> Iterator[World]:
    if _is_served(world, request) and not world.queued(request.session):
        yield world.propose(request)


def _on_change(world: World, request: Message) -> Iterator[World]:
    theirs, session = LeaderLease(*world.lease), request.session
    acquires = request.kind == "acquire"
    if not _is_served(world, request) or (acquires and theirs.is_recalled(session)):
        return
    if rules.needs_latch(session, world.writer, acquires=acquires):
        change = Change(request, is_latched=True)
    else:
        change = Change(request, is_latched=False, stage="proposed")
        theirs.begin_change(session)
        world = world.leader(theirs).propose(request)
    yield replace(world, changes=tuple(sorted((*world.changes, change))))


def _change_continues(world: World, change: Change) -> Steps:
    theirs, request = LeaderLease(*world.lease), change.request
    session, others = request.session, _without(world.changes, change)

    def at(stage: str) -> World:
        return replace(world, changes=tuple(sorted((*others, replace(change, stage=stage)))))

    if change.stage == "queued":
        latched = [c.request.kind for c in others if c.is_latched and c.stage != "queued"]
        if not latched or "acquire" not in {request.kind, *latched}:
            theirs.begin_change(session)
            yield ("latch", request), at("pending").leader(theirs)
    elif change.stage == "pending":
        if world.writer != session and (
            _awaits_reassertion(world, session)
            or theirs.conflicts(session, world.writer, changes=True)
        ):
            return
        if _is_served(world, request):
            yield ("propose", request), at("proposed").propose(request)
        else:
            theirs.end_change(session)
            yield ("refuse", request), replace(world, changes=others).leader(theirs).send(request)


def _awaits_reassertion(world: World, but: int) -> bool:
    return any(s.status == UNASSERTED for n, s in enumerate(world.sessions) if n != but)


def _recalls_begin(world: World) -> Steps:
    theirs, writer = LeaderLease(*world.lease), world.writer
    wanted: set[tuple[int, bool]] = set()
    for request in world.network:
        if request.kind == "read" or (request.kind == "flushed" and _must_recall(world, request)):
            holders = theirs.conflicts(request.session, writer, changes=False)
            wanted.update((s, downgrades) for s in holders for downgrades in (False, True))
    for change in world.changes:
        if change.stage != "proposed" and change.request.session != writer:
            # While it is queued, a writer that takes turns recalls only WRITE.
            is_pending = change.stage == "pending"
            holders = theirs.conflicts(change.request.session, writer, changes=is_pending)
            wanted.update((s, False) for s in holders)
    for session, downgrades in sorted(wanted):
        status = world.sessions[session].status
        if session not in theirs.recalled and status in {SERVED, LAPSED, PARKED}:
            recalling = LeaderLease(*world.lease)
            recalling.begin_recall(session)
            modes = WRITE if session == writer else READ
            recall = Message("recall", session, modes=modes, downgrades=downgrades)
            yield ("send", recall), world.leader(recalling).send(recall)


def _on_answer(world: World, answer: Message) -> Iterator[World]:
    theirs, session = LeaderLease(*world.lease), answer.session
    writes = bool(answer.modes & WRITE)
    if theirs.answered(session, world.writer, writes=writes, downgrades=answer.downgrades):
        world = world.propose(Message("return", session))
    else:
        theirs.end_recall(session)
    yield world.leader(theirs)


def _on_release(world: World, request: Message) -> Iterator[World]:
    theirs = LeaderLease(*world.lease)
    if request.downgrades:
        theirs.downgrade(request.session, world.writer)
    if _is_served(world, request):
        yield world.leader(theirs).propose(request)


def _on_suspension(world: World, request: Message) -> Iterator[World]:
    if _is_served(world, request):
        yield world.propose(request)


def _on_hand_back(world: World, request: Message) -> Iterator[World]:
    theirs = LeaderLease(*world.lease)
    if not _is_served(world, request):
        return
    if theirs.hand_back(request.session, world.writer):
        yield world.leader(theirs).propose(request)
    else:
        yield world.send(Message("handed back", request.session))


def _on_drop(world: World, request: Message) -> Iterator[World]:
    theirs, session = LeaderLease(*world.lease), request.session
    if _is_served(world, request):
        newest = max(world.sessions[session].generation, request.number)
        if request.modes & READ and not rules.is_late(request.number, newest):
            theirs.drop(session)
        world = world.leader(theirs).session(session, generation=newest)
    yield world.send(replace(request, kind="dropped", modes=0)) if request.is_awaited else world


def _on_reassert(world: World, request: Message) -> Iterator[World]:
    theirs, session = LeaderLease(*world.lease), request.session
    known = world.sessions[session]
    if any(e.kind in {"revoke", "park"} and e.session == session for e in world.log):
        return
    if known.status in {UNASSERTED, ABSENT, PARKED} and not rules.is_fresh(
        (request.terms_ago,), (0,)
    ):
        yield world
        return
    is_informed = request.revocations == known.revocations
    if is_informed and known.status == UNASSERTED:
        theirs.reasserted(session, request.modes)
    reply = replace(
        request,
        kind="reasserted",
        modes=request.modes * theirs.is_lost(session, world.writer, request.modes),
        revocations=known.revocations,
        renews=is_informed,
    )
    status, generation = SERVED if is_informed else LAPSED, max(known.generation, request.number)
    world = world.leader(theirs).session(session, status=status, generation=generation)
    yield world.send(reply) if request.is_awaited else world


def _apply(world: World, entry: Message) -> World:
    theirs, session = LeaderLease(*world.lease), entry.session
    if entry.kind in {"acquire", "change"}:
        change = next(c for c in world.changes if c.request == entry and c.stage == "proposed")
        theirs.end_change(session)
        world = replace(world, changes=_without(world.changes, change)).leader(theirs)
        return _apply_change(world, entry)
    if entry.kind in {"release", "hand back", "give up"}:
        if rules.is_released(world.holder, session, entry.number):
            world = world.revoked()
        if entry.kind == "give up":
            return world.send(Message("given up", session))
        if entry.kind == "hand back":
            return world.send(Message("handed back", session))
        return world if entry.number else world.send(Message("released", session))
    if entry.kind in {"suspend", "resume"}:
        return _apply_suspension(world, entry)
    return _apply_revocation(world, entry)


def _apply_suspension(world: World, entry: Message) -> World:
    if entry.kind == "resume":
        world = replace(world, is_suspended=world.is_suspended and world.writer != entry.session)
        return world.send(Message("resumed", entry.session, entry.token))
    if rules.is_released(world.holder, entry.session, entry.number):
        world = replace(world, is_suspended=True)
    return world.send(Message("suspended", entry.session))


def _apply_revocation(world: World, entry: Message) -> World:
    theirs, session = LeaderLease(*world.lease), entry.session
    if entry.kind == "park":
        theirs.drop(session)
        count = world.sessions[session].revocations + 1
        return world.session(session, status=PARKED, revocations=count, generation=0).leader(theirs)
    if world.writer == session and (entry.kind == "return" or entry.modes & WRITE):
        world = world.revoked()
        if entry.kind == "revoke":  # the client loses its queue
            world = replace(world, network=tuple(m for m in world.network if m.kind != "queued"))
    if entry.kind == "revoke":
        known = world.sessions[session]
        status = ABSENT if known.status == UNASSERTED else known.status
        world = world.session(session, status=status, revocations=known.revocations + 1)
        theirs.drop(session)
    theirs.end_recall(session)
    return world.leader(theirs)


def _apply_change(world: World, request: Message) -> World:
    """Apply a change, or a grant that allows local ones; either outdates what others have read."""
    session = request.session
    if request.kind == "acquire":
        world = replace(world, holder=rules.acquired(world.holder, session, request.number))
        if world.writer != session:
            return world.send(request)
        world = replace(world, is_suspended=False)
        if request.is_awaited:
            world = world.send(Message("grant", session, request.token))
    for other, client in enumerate(world.clients):
        if other != session and ClientLease(*client.lease).modes:
            world = world.client(other, is_stale=True)
    network = (
        replace(m, is_stale=True)
        if m.session != session and m.kind in {"read reply", "grant"}
        else m
        for m in world.network
    )
    return replace(world, network=tuple(sorted(network)))


# --- faults


def _timeouts(world: World) -> Steps:
    """Yield the worlds in which a sender stops waiting for a message that may still arrive."""
    for message in world.network:
        if not message.is_awaited or message.kind not in {"acquire", "drop", "dropped"}:
            continue
        client, after = world.clients[message.session], world.take(message)
        if message.kind == "acquire":
            mine = ClientLease(*client.lease)
            mine.acquire_ended()
            after = after.client(message.session, mine)
        else:
            generation = max(client.generation, message.number + 1)
            abandoned = (*client.abandoned, message.number)
            after = after.client(message.session, generation=generation, abandoned=abandoned)
        if message.kind != "dropped":
            after = after.send(replace(message, is_awaited=False))
        yield ("timeout of", message), after
    for session in _unanswered_recalls(world):
        theirs = LeaderLease(*world.lease)
        theirs.end_recall(session)
        yield ("timeout of the recall from", session), _disown_recall(world, session).leader(theirs)


def _stalls(world: World) -> Steps:
    """Yield the worlds in which the leader revokes READ, or WRITE too, from a silent client."""
    absent = [n for n, known in enumerate(world.sessions) if known.status == UNASSERTED]
    for session in {*_unanswered_recalls(world), *absent}:
        after = _distrust(_disown_recall(world, session), session)
        yield ("stall of", session, READ), after.propose(Message("revoke", session, 0, READ))
        if world.writer == session:
            yield ("stall of", session), _revoke(after, session)


def _silences(world: World) -> Steps:
    """Yield the worlds in which the leader parks a session, whether or not it has a rival."""
    for session, known in enumerate(world.sessions):
        if known.status != PARKED and session not in LeaderLease(*world.lease).recalled:
            yield (
                ("silence of", session),
                _distrust(world, session).propose(Message("park", session)),
            )


def _distrust(world: World, session: int) -> World:
    """Stop serving a session, and wait until its client no longer trusts its leases."""
    network = (replace(m, renews=False) if m.session == session else m for m in world.network)
    world = replace(world, network=tuple(sorted(network))).client(session, is_trusted=False)
    is_served = world.sessions[session].status == SERVED
    return world.session(session, status=LAPSED) if is_served else world


def _revoke(world: World, session: int) -> World:
    modes = LeaderLease(*world.lease).forfeited(session)
    return world.propose(Message("revoke", session, 0, modes))


def _election(world: World) -> World:
    """Elect a leader that lacks the entries not yet applied; clients repeat their requests."""
    repeated = [change.request for change in world.changes]
    kinds = {"release", "hand back", "give up", "suspend", "resume"}
    repeated += [entry for entry in world.log if entry.kind in kinds]
    for stat in [m for m in world.network if m.kind in {"flush", "flushed"}]:
        world = world.take(stat).send(replace(stat, kind="stat", holder=-1))
    for session in range(len(world.clients)):
        status = PARKED if world.sessions[session].status == PARKED else UNASSERTED
        world = _disown_recall(world, session).session(session, status=status, generation=0)
    delayed = (
        replace(m, terms_ago=m.terms_ago + 1) if m.kind == "reassert" and not m.is_awaited else m
        for m in world.network
    )
    network = tuple(sorted((*delayed, *repeated)))
    return replace(world, network=network, changes=(), log=()).leader(LeaderLease())


def _unanswered_recalls(world: World) -> list[int]:
    decided = {entry.session for entry in world.log if entry.kind in {"return", "revoke"}}
    return [s for s in LeaderLease(*world.lease).recalled if s not in decided]


def _disown_recall(world: World, session: int) -> World:
    """Stop waiting for the answer to a recall, which its client may yet receive."""
    network = (
        replace(m, is_awaited=False) if (m.kind, m.session) == ("recall", session) else m
        for m in world.network
        if (m.kind, m.session) != ("answer", session)
    )
    world = replace(world, network=tuple(sorted(network)))
    recall = world.clients[session].recall
    return world.client(session, recall=recall and replace(recall, is_awaited=False))


def _without(values: tuple[Any, ...], value: Any) -> tuple[Any, ...]:
    at = values.index(value)
    return values[:at] + values[at + 1 :]


def _with(values: tuple[Any, ...], at: int, fields: dict[str, Any]) -> tuple[Any, ...]:
    return (*values[:at], replace(values[at], **fields), *values[at + 1 :])


_RECEIVERS = {
    "read": _on_read,
    "read reply": _on_read_reply,
    "stat": _on_stat,
    "flush": _on_flush,
    "flushed": _on_flushed,
    "stale stat": _on_read_reply,
    "queued": _on_queued,
    "give up": _on_give_up,
    "given up": _on_given_up,
    "change": _on_change,
    "acquire": _on_change,
    "grant": _on_grant,
    "recall": _on_recall,
    "answer": _on_answer,
    "release": _on_release,
    "released": _on_released,
    "suspend": _on_suspension,
    "suspended": _on_suspended,
    "resume": _on_suspension,
    "resumed": _on_resumed,
    "hand back": _on_hand_back,
    "handed back": _on_handed_back,
    "drop": _on_drop,
    "dropped": _on_dropped,
    "reassert": _on_reassert,
    "reasserted": _on_reasserted,
}
