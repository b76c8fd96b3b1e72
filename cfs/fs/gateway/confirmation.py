"""Waits until the gateways report that they apply a changed setting, and names those that do not.

Each poll of a gateway returns the index in the root group's log at which its table was read, and
the gateway's heartbeats carry the index of the table in effect. A change is confirmed when that
index has reached one that was read after the change.

A mount that serves S3 and the further processes of an S3 gateway send no heartbeats. They hold
their requests while their table is older than the least wait here (`AccessTable.wait_if_overdue`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import trio

from cfs.core.api import smb
from cfs.core.api.gateways import EXPORTS_REFRESH_S, GatewayStatus
from cfs.core.api.methods import ROOT_KEYS, ROOT_STATUS
from cfs.core.api.root import GetStatus, GetVolumeKeys
from cfs.core.errors import CfsError
from cfs.fs.gateway.s3.auth.access import HOLD_S, PROPAGATION_S

if TYPE_CHECKING:
    from cfs.fs.membership.leader import RootLeader

LEAST_S = {"s3": PROPAGATION_S, "nfs": EXPORTS_REFRESH_S + 1.0, "smb": smb.POLL_S + 1.5}
"""The least wait: a protocol's polling period, and the time for the reply and Samba's reload."""
CONFIRM_S = 15.0
"""How much longer a running gateway may take to confirm, and the timeout of each call."""
PAUSE_S = 0.25


async def wait(leader: RootLeader, protocol: str, least_s: float = 0.0) -> tuple[str, ...]:
    """Wait until a protocol's gateways apply all earlier changes; return warnings if in doubt."""
    began, least_s = trio.current_time(), max(least_s, LEAST_S[protocol])
    try:
        reply = await leader.call(ROOT_KEYS, GetVolumeKeys(keys=False), timeout_s=CONFIRM_S)
        await trio.sleep_until(began + least_s)
        deadline = trio.current_time() + CONFIRM_S
        while True:
            status = await leader.call(ROOT_STATUS, GetStatus(), timeout_s=CONFIRM_S)
            doubts = list(_doubts(status.gateways, protocol, reply.index))
            if trio.current_time() >= deadline or not any(may_end for _, may_end in doubts):
                break
            await trio.sleep(PAUSE_S)
    except CfsError as error:
        return (f"the change is stored, but no gateway has confirmed it: {error}; see cfs status",)
    if protocol == "s3" and trio.current_time() >= began + HOLD_S:
        await trio.sleep(least_s)  # in so long an outage, the silent processes have stopped holding
    return tuple(warning for warning, _ in doubts)


def _doubts(
    gateways: Iterable[GatewayStatus], protocol: str, index: int
) -> Iterator[tuple[str, bool]]:
    """Yield a warning for each gateway that has not confirmed, and whether waiting may help."""
    for gateway in gateways:
        subject = f"gateway {gateway.name} has not confirmed the change"
        applied = [one.settings_index for one in gateway.services if one.protocol == protocol]
        if gateway.state != "up":
            cause = "it does not reach the cluster. If it still runs, it keeps the old settings"
            yield f"{subject}, because {cause}; see cfs gateway list", gateway.state == "unknown"
        elif applied and not (index and applied[0]):
            yield f"{subject}, because it or the root leader runs an older release", False
        elif applied and applied[0] < index:
            yield f"{subject}, and may still apply the old settings; see its log", True
