"""Raft elections: timers, voting and vote counting.

A campaign first asks whether it would win (a pre-vote, which changes no term), then asks for votes.
The candidate's own vote counts only once it is durable. If a crash lost it, the restarted candidate
could lead the same term a second time with a different log.

A replica whose log lost its tail is *recovering* (`doubtful`): it may have acknowledged the lost
entries and votes. These are the rules, and why they are safe:

* Before it promises anything, it durably jumps to a term beyond any that the tail can have
  contained (`TERMS_LOST_MAX`). It therefore never votes again in a term whose vote it forgot, and a
  leader that counted its lost entries can count nothing more from it, because that leader's term
  has ended here. However much is lost, no term has two leaders, and no learner has entries of a
  term that was used twice. The jump is randomised to cover a second loss that erases the jump
  itself.
* Its grants are marked and do not count towards a majority. For a quorum of unmarked grants the
  usual argument holds: it intersects every quorum that committed an entry in a replica that still
  has the entry, and that replica votes only for a log that has it too.
* If all tails are lost, such a quorum can never form. A candidate therefore also wins with the
  grant of *every* voter in both halves of the configuration, under the same log check. Any
  surviving committed entry is on some voter, and losing a tail leaves a prefix, so the log that
  beats all others contains it. (An entry lost by every voter that held it is lost regardless. The
  rule does not cover a tail that held both the addition of a voter and entries that only that voter
  still has.)
* A newly created replica is also recovering, but does not skip terms. A replica removed from that
  node earlier may have acknowledged entries that this one lacks, and a node partitioned before the
  removal still counts it as a voter.
* Recovery ends when an entry of the current term is known to be committed here
  (`Replica.settle_doubt`). A commit index alone proves nothing, because a new leader's is stale.

If a voter is permanently lost and there is no quorum of intact replicas, no leader is elected,
because that voter may hold the only copy. `Campaign.waits_for` names it.
"""

from __future__ import annotations

from cfs.core.raft.membership import voters_of
from cfs.core.raft.message import PreVote, PreVoteReply, Vote, VoteReply
from cfs.core.raft.quorum import Outcome, joint_vote, unanimous
from cfs.core.raft.replica import Replica
from cfs.core.raft.settings import RaftSettings

TERMS_LOST_MAX = 1 << 20
"""The most Raft terms that the lost tail of a replica's log is assumed to span.

Each term takes a round of voting, and a tail covers only milliseconds.
"""

_MASK = (1 << 64) - 1


class ElectionTimer:
    """When this Raft replica last heard from a leader, and when it will campaign.

    A message is stamped by the *next* Tick, so never before it really came: the promise not to
    vote for others that lies in every answer must not end early, also when the host stalled.
    A start counts as hearing: a promise given before a crash is kept.
    """

    __slots__ = ("_fresh", "_random", "_settings", "_stepped_down_ms", "deadline_ms", "heard_ms")

    def __init__(self, settings: RaftSettings, seed: int) -> None:
        self._settings = settings
        self._random = seed & _MASK
        self._fresh = True
        self._stepped_down_ms = 0
        self.heard_ms = 0
        self.deadline_ms = 0

    def heard(self) -> None:
        """Notify the Raft election timer that a message from the leader has just arrived."""
        self._fresh = True

    def tick(self, now_ms: int) -> None:
        """Restart the Raft election timer if the leader made contact since the last clock tick."""
        if self._fresh:
            self._fresh = False
            self.heard_ms = now_ms
            self.restart(now_ms)

    def restart(self, now_ms: int) -> None:
        """Draw a new election timeout."""
        low, high = self._settings.election_ms_min, self._settings.election_ms_max
        self.deadline_ms = now_ms + low + self._next_random() % (high - low + 1)

    def protects(self, now_ms: int) -> bool:
        """Return whether the Raft leader made contact too recently to vote for a candidate."""
        return self._fresh or now_ms - self.heard_ms < self._settings.election_ms_min

    def ceased_to_lead(self, now_ms: int) -> None:
        """Record that this Raft replica has just stepped down as leader."""
        self._stepped_down_ms = now_ms
        self.restart(now_ms)

    def silent_ms(self, now_ms: int) -> int:
        """Return the minimum time since this Raft replica last heard from a leader or was one."""
        return 0 if self._fresh else now_ms - max(self.heard_ms, self._stepped_down_ms)

    def terms_lost_max(self) -> int:
        """Pick a random number of Raft terms for a replica to skip after losing its log tail.

        It is at least as many as the lost tail can span.
        """
        return TERMS_LOST_MAX + self._next_random() % TERMS_LOST_MAX

    def _next_random(self) -> int:
        # SplitMix64 (Steele, Lea, Flood 2014): one 64-bit state, any seed is good.
        self._random = (self._random + 0x9E3779B97F4A7C15) & _MASK
        mixed = self._random
        mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9 & _MASK
        mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB & _MASK
        return mixed ^ mixed >> 31


def answer_pre_vote(replica: Replica, message: PreVote, *, willing: bool) -> None:
    """Grant or refuse a Raft pre-vote request.

    `willing` means that no leader lease forbids the vote.
    """
    granted = (
        willing
        and message.term > replica.term
        and message.last_index >= replica.floor
        and replica.log.is_current(message.last_index, message.last_term)
    )
    replica.send(
        PreVoteReply(
            group=replica.group,
            sender=replica.node,
            receiver=message.sender,
            term=message.term if granted else replica.term,
            granted=granted,
            doubtful=replica.doubtful,
        )
    )


def answer_vote(replica: Replica, message: Vote, *, willing: bool, silent_ms: int) -> bool:
    """Handle a vote request and return whether it was granted.

    A replica votes once per term, durably, for a candidate whose log is at least as up to date.
    """
    granted = (
        willing
        and message.term == replica.term
        and message.last_index >= replica.floor
        and replica.leader is None
        and replica.vote in (0, message.sender)
        and replica.log.is_current(message.last_index, message.last_term)
    )
    if granted:
        replica.vote = message.sender
    replica.send(
        VoteReply(
            group=replica.group,
            sender=replica.node,
            receiver=message.sender,
            term=replica.term,
            granted=granted,
            doubtful=replica.doubtful,
            silent_ms=0 if message.transfer else silent_ms,
        ),
        after_save=granted,
    )
    return granted


class Campaign:
    """One election attempt: a pre-vote (`pre`) or a vote in the Raft replica's term."""

    __slots__ = ("_doubtful", "_replica", "_votes", "own_save_number", "pre", "silent_ms")

    def __init__(
        self, replica: Replica, *, pre: bool, silent_ms: int, transfer: bool = False
    ) -> None:
        self._replica = replica
        self._votes: dict[int, bool] = {}
        self._doubtful: set[int] = set()
        self.pre = pre
        self.silent_ms = 0 if transfer else silent_ms
        """The shortest time since any voter for this Raft candidate last heard from a leader."""
        self.own_save_number = 0
        """The sequence number of the disk write that makes the candidate's own vote durable."""
        if pre:
            replica.leader = None
            self._grant_own()
        else:
            replica.enter_term(replica.term + 1, vote=replica.node)
            self.own_save_number = replica.save_number + 1
        self._request_votes(transfer=transfer)

    def own_vote_saved(self, number: int) -> None:
        """Count the candidate's own vote once it is durable on disk."""
        if not self.pre and number >= self.own_save_number:
            self._grant_own()

    def answered(self, reply: PreVoteReply | VoteReply) -> None:
        """Count a vote reply; only a voter's first reply counts."""
        if reply.sender not in self._votes:
            self._votes[reply.sender] = reply.granted
            if reply.doubtful:
                self._doubtful.add(reply.sender)
            if reply.granted and isinstance(reply, VoteReply):
                self.silent_ms = min(self.silent_ms, reply.silent_ms)

    def outcome(self) -> Outcome:
        """Return the election's outcome; winning requires the candidate's own durable vote."""
        config, votes = self._replica.config, self._votes
        sure = joint_vote(config, {v: votes[v] and v not in self._doubtful for v in votes})
        if sure is Outcome.WON or unanimous(config, votes):
            return Outcome.WON if self._replica.node in votes else Outcome.PENDING
        # A unanimous win remains possible until some voter refuses.
        return Outcome.PENDING if all(votes.values()) else sure

    @property
    def waits_for(self) -> tuple[int, ...]:
        """The voters whose votes are still missing in an election that must be unanimous.

        A grant from a replica that lost its log tail makes unanimity necessary.
        """
        votes = self._votes
        if not any(votes[voter] for voter in self._doubtful):
            return ()
        voters = voters_of(self._replica.config)
        return tuple(sorted(voter for voter in voters if not votes.get(voter)))

    def _grant_own(self) -> None:
        self._votes[self._replica.node] = True
        if self._replica.doubtful:
            self._doubtful.add(self._replica.node)

    def _request_votes(self, *, transfer: bool) -> None:
        replica, log = self._replica, self._replica.log
        for peer in sorted(voters_of(replica.config) - {replica.node}):
            if self.pre:
                replica.send(
                    PreVote(
                        group=replica.group,
                        sender=replica.node,
                        receiver=peer,
                        term=replica.term + 1,
                        last_index=log.last_index,
                        last_term=log.last_term,
                    )
                )
            else:
                replica.send(
                    Vote(
                        group=replica.group,
                        sender=replica.node,
                        receiver=peer,
                        term=replica.term,
                        last_index=log.last_index,
                        last_term=log.last_term,
                        transfer=transfer,
                    )
                )
