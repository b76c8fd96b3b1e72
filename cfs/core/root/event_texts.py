"""The wording of cluster events, and the events that the state machine derives from commands.

A package of the control plane declares the events that it notes in its own module `event_texts`.
A wording is never removed, because stored events keep its code.

From feature level 6, an event is stored as a code and arguments, and worded only for display. So
`text` may change at any time, but a code and the order of its arguments never do.

Below that level, the state machine stores a sentence. Every replica must build the same one, so
`frozen` never changes either. Such a sentence is matched against it, and then shown as `text`.
"""

from __future__ import annotations

import re
from typing import NamedTuple


class Wording(NamedTuple):
    """The code, kind and text of one sort of event. Each `{}` takes the next argument."""

    code: str
    kind: str
    text: str
    frozen: str = ""
    """The stored sentence below level 6, for the events that the state machine derives."""

    def __call__(self, *arguments: object) -> Event:
        """Return the event with these arguments."""
        return Event(self, tuple(map(str, arguments)))


class Event(NamedTuple):
    """An event without its number and time."""

    wording: Wording
    arguments: tuple[str, ...]

    @property
    def text(self) -> str:
        """The event in the current wording."""
        return self.wording.text.format(*self.arguments)

    @property
    def sentence(self) -> str:
        """The stored text of the event below level 6."""
        return (self.wording.frozen or self.wording.text).format(*self.arguments)


def _derived(code: str, kind: str, frozen: str, now: str = "") -> Wording:
    return Wording(code, kind, now or frozen, frozen)


# --- derived by the state machine; of two sentences that could match, the narrower comes first

CLUSTER_CREATED = _derived(
    "cluster_created",
    "cluster",
    "cluster {} was made with node {}",
    now="cluster {} was created with node {}",
)
NODE_STATE = _derived("node_state", "node", "{}: {} -> {}")
NODE_REMOVED = _derived("node_removed", "node", "node {} was removed")
JOINED = _derived("joined", "join", "{} {} joined")
REVOKED = _derived(
    "revoked",
    "certificate",
    "{} certificates are refused from now on",
    now="{} certificates were revoked",
)
CA_CHANGED = _derived(
    "ca_changed",
    "certificate",
    "the authority, or what is trusted, changed: version {}",
    now="the certificate authority or its trust bundle changed: version {}",
)
KEY_ADDED = _derived(
    "key_added",
    "key",
    "new chunks are sealed with volume key {}",
    now="new data is encrypted with volume key {}",
)
KEYS_RETIRED = _derived(
    "keys_retired",
    "key",
    "nothing is sealed with volume keys before {} any more: they are gone",
    now="the volume keys before version {} are no longer in use and were deleted",
)
NODE_CHANGED = _derived("node_changed", "config", "{}: address, domain or weight changed")
PROCESSES_SET = _derived("processes_set", "config", "{}: number of processes set to {}")
REPLICAS_PLACED = _derived(
    "replicas_placed",
    "config",
    "replicas of {} Raft groups are placed anew",
    now="the replicas of {} Raft groups were reassigned",
)
GROUPS_PLACED = _derived(
    "groups_placed",
    "config",
    "{} placement groups are placed anew",
    now="{} placement groups were reassigned",
)
GROUPS_SPLIT = _derived("groups_split", "config", "{} placement groups split into {}")
PROFILE_SET = _derived(
    "profile_set",
    "config",
    "the erasure profile is {} from now on",
    now="the erasure profile was set to {}",
)
VOLUME_ADDED = _derived("volume_added", "config", "the volume {} was created")
VOLUME_REMOVED = _derived("volume_removed", "config", "the keys of the volume {} were destroyed")
VOLUME_KEYS_ROTATED = _derived("volume_keys_rotated", "config", "volumes with a new key: {}")
CLASS_ADDED = _derived("class_added", "config", "the storage class {} was created")
CLASS_CHANGED = _derived("class_changed", "config", "the storage class {} was changed")
CLASS_REMOVED = _derived("class_removed", "config", "the storage class {} was removed")
DISKS_LABELLED = _derived("disks_labelled", "config", "{}: the classes of its disks are {}")
SHARDS_ADDED = _derived("shards_added", "config", "the cluster has {} shards")
SETTING_SET = _derived("setting_set", "config", "{} set to {}")
JOB_STARTED = _derived("job_started", "job", "job {} ({}) started by {}")
HOLD_RELEASED = _derived("hold_released", "job", "job {}: the hold after the restore was released")
JOB_ENDED_WITH_ERROR = _derived("job_ended_with_error", "job", "job {} {}: {}")
JOB_CONTROLLED = _derived("job_controlled", "job", "job {} set {}", now="job {} was set to {}")
JOB_ENDED = _derived("job_ended", "job", "job {} {}")
MORE_FINDINGS = _derived("more_findings", "scrub", "and {} more")
FINDING = _derived("finding", "scrub", "{} {}: {}")

DERIVED = {value.code: value for value in list(globals().values()) if isinstance(value, Wording)}


def identify(kind: str, sentence: str) -> Event | None:
    """Return the derived event that a stored sentence stands for, if there is one."""
    for wording in DERIVED.values():
        if wording.kind == kind:
            pattern = "(.*?)".join(map(re.escape, wording.frozen.split("{}")))
            if match := re.fullmatch(pattern, sentence, re.DOTALL):
                return Event(wording, match.groups())
    return None
