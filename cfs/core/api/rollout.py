"""Messages between each machine's upgrade agent and the root leader during a canary upgrade.

The agent polls: it reports its state, and the reply names the state that it should reach. Both
messages describe a state, not a step, so either side may restart or miss a message at any time.

    idle ─> staged ─> activating ─> active ─> committed
      └────────┴───────────┴───────────┴────> reverting ─> reverted

The agents of one release talk to leaders of the next, so the existing values never change meaning.
"""

from __future__ import annotations

import enum
from typing import Annotated

import msgspec

IDLE_POLL_S = 5.0
BUSY_POLL_S = 1.0
ERROR_MAX = 300
"""The maximum length of the error message in an upgrade agent's report, in characters."""
_Word = Annotated[str, msgspec.Meta(max_length=64)]


class State(enum.StrEnum):
    """A machine's progress in one rollout."""

    IDLE = "idle"
    STAGING = "staging"
    """The package is being downloaded or unpacked. This state is reported, but never stored."""
    STAGED = "staged"
    """The package is verified and unpacked beside the running version."""
    ACTIVATING = "activating"
    ACTIVE = "active"
    """The machine runs the new release, which can still be rolled back."""
    COMMITTED = "committed"
    """The new release's package is installed, and the upgrade agent no longer rolls it back."""
    REVERTING = "reverting"
    REVERTED = "reverted"


SETTLED = (State.IDLE, State.COMMITTED, State.REVERTED)
"""The upgrade states in which a machine has nothing to roll back."""


class Report(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An upgrade agent's report of its machine's release, roles and upgrade progress."""

    version: _Word
    """The CFS release that the machine's systemd units start."""
    nodes: Annotated[tuple[int, ...], msgspec.Meta(max_length=8)] = ()
    gateway: bool = False
    mounts: bool = False
    rollout: _Word = ""
    """The last rollout in which the machine took part; `state` and `error` refer to it."""
    state: State = State.IDLE
    error: Annotated[str, msgspec.Meta(max_length=ERROR_MAX)] = ""
    forced: bool = False
    """Whether the rollback had to kill or replace a mount's daemon."""


class Order(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The instruction that tells a machine's upgrade agent which state to reach.

    The agent trusts none of these values.
    """

    rollout: _Word = ""
    goal: State = State.IDLE
    version: _Word = ""
    source: str = ""
    """The directory or HTTP(S) URL that holds the release's files."""
    timeout_s: Annotated[int, msgspec.Meta(ge=1, le=86_400)] = 600
