"""Scrub findings and cluster events: deduplication, size limits and derived events."""

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Profile, Role
from cfs.core.api.scrub import Finding
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, events, findings
from cfs.core.root.event_texts import DERIVED
from cfs.core.root.findings import FindingState
from cfs.core.root.machine import RootMachine

NODE = Node(
    node_id=1, name="m1", role=Role.META, host="h", port=1, domain="d", state=NodeState.IN, serial=9
)


def new_cluster():
    """Return the cluster management state of a newly created test cluster."""
    store = MemoryStore()
    apply(
        store,
        commands.CreateCluster(
            cluster_id=b"C" * 16,
            name="c",
            site=0,
            shard_count=1,
            placement_count=1,
            profile=Profile(2, 1),
            ca_bundle=b"",
            created_ms=1,
            node=NODE,
            certificate_expires_ms=1,
            secrets={},
            volume_key=b"k",
        ),
    )
    apply(store, commands.SetLevel(level=levels.newest()))
    return store


def apply(store, command):
    """Apply a command to the cluster management state machine and return its result."""
    return RootMachine().apply(store, 1, commands.encode(command)).unwrap()


def note(store, *keys, at, repaired=False, kind="fragment", where="s1 disk"):
    """Record one fake scrub finding per given key in the test cluster's state."""
    batch = tuple(
        Finding(kind=kind, key=key, where=where, detail="bad", repaired=repaired) for key in keys
    )
    return apply(store, commands.NoteFindings(findings=batch, now_ms=at))


def test_a_finding_is_deduplicated_and_reopens_after_a_repair():
    store = new_cluster()
    assert note(store, "a", at=10) == 1
    assert note(store, "a", at=20) == 0
    (finding,) = findings.read_findings(store)
    assert (finding.since_ms, finding.seen_ms, finding.count) == (10, 20, 2)
    note(store, "a", at=30, repaired=True)
    assert findings.read_findings(store)[0].state == FindingState.REPAIRED
    note(store, "a", at=40)
    (finding,) = findings.read_findings(store)
    assert (finding.since_ms, finding.state) == (40, FindingState.OPEN)


def test_a_complete_check_closes_findings_that_it_does_not_reproduce():
    store = new_cluster()
    note(store, "a", "b", at=10)
    note(store, "c", at=10, kind="replica")
    note(store, "d", at=10, where="s2 disk")
    note(store, "b", at=30)
    close = commands.CloseFindings(kinds=("fragment",), before_ms=20, where=("s1",))
    assert apply(store, close) == 1
    states = {f.key: f.state for f in findings.read_findings(store)}
    assert states["a"] == FindingState.GONE
    assert {states[k] for k in "bcd"} == {FindingState.OPEN}


def test_findings_are_bounded_and_closed_ones_go_first():
    store = new_cluster()
    note(store, "old", at=1, repaired=True)
    for start in range(0, findings.KEPT_MAX + 100, 100):
        note(store, *(f"k{n:05}" for n in range(start, start + 100)), at=5 + start)
    kept = findings.read_findings(store)
    assert len(kept) == findings.KEPT_MAX
    assert "old" not in {f.key for f in kept}
    assert findings.overflow(store) == 100
    assert findings.reset_overflow(store, commands.ResetOverflow()) == 100, "some are open"
    apply(store, commands.CloseFindings(kinds=("fragment",), before_ms=10_000))
    assert findings.reset_overflow(store, commands.ResetOverflow()) == 0


def test_events_derive_from_successful_commands_and_are_limited():
    store = new_cluster()
    change = commands.StateChange(1, "in", "draining")
    apply(store, commands.SetStates(changes=(change,), now_ms=77))
    refused = RootMachine().apply(
        store, 1, commands.encode(commands.SetStates(changes=(change,), now_ms=78))
    )
    assert refused.error is not None
    logged = events.read_events(store, 0, 100)
    assert [e.number for e in logged] == list(range(1, len(logged) + 1))
    assert logged[-1].describe(DERIVED) == "m1: in -> draining"
    assert [logged[0].at_ms, logged[-1].at_ms] == [1, 77], "the first: when the cluster was made"
    for number in range(events.KEPT_MAX + 5):
        apply(store, commands.NoteEvent(kind="leader", text=str(number), now_ms=number))
    kept = events.read_events(store, 0, 10**6)
    assert len(kept) == events.KEPT_MAX
    assert kept[-1].number == events.last_number(store)
