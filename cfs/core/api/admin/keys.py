"""Administrative commands for the rotation of the CA and the volume key."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.request import Request, Rules


class Rotated(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of `KeyRotate`."""

    version: int
    """The number of the new key within the named volume, or else within the default volume."""
    volumes: int = 0
    """The number of further volumes that have a new key."""


class Version(msgspec.Struct, frozen=True, kw_only=True):
    """The version number of the cluster CA after a rotation."""

    version: int


class CaRotate(Request[Version], frozen=True, kw_only=True):
    """Start a CA rotation by adding a second trusted CA.

    This step and the next two raise Refused until every node has renewed its certificate after the
    previous step. Nodes do so automatically within seconds.

    Unless `shut_out` is set, the same holds for every client with an open session; the refusal
    lists some in its detail `clients`. This step waits for clients only after an unfinished
    rotation.
    """

    RULES = Rules("ca_rotate")

    shut_out: bool = False


class CaSwitch(Request[Version], frozen=True, kw_only=True):
    """Start issuing certificates from the new CA. Raises Refused as `CaRotate` does."""

    RULES = Rules("ca_switch")

    shut_out: bool = False


class CaRetire(Request[Version], frozen=True, kw_only=True):
    """Stop trusting the old CA. Raises Refused as `CaRotate` does.

    A repetition changes nothing, and raises Refused until every node has fetched the new bundle.
    """

    RULES = Rules("ca_retire")

    shut_out: bool = False


class KeyRotate(Request[Rotated], frozen=True, kw_only=True):
    """Create a new key for one volume or for each, which encrypts all data written from now on."""

    RULES = Rules("key_rotate", primary_only=True)

    volume: str = ""
