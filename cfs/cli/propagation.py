"""Waits until clients and gateways have polled a changed setting.

A setting must be in effect when its command returns. For quotas and the trash, the cluster ensures
that. For the settings here, the command waits out the polling period, which covers every process
that can reach the cluster.
"""

from __future__ import annotations

import time

from cfs.core.api.gateways import EXPORTS_REFRESH_S
from cfs.fs.gateway.s3.auth.access import PROPAGATION_S

MAP_S = 2.5
"""Time for clients to adopt a new cluster map and volume key, each polled every second."""
ANSWER_S = 1.0
"""Time allowed for the cluster to reply to a gateway's poll."""


def wait_for_clients() -> None:
    """Sleep long enough for all clients to have polled the current cluster map."""
    time.sleep(MAP_S)


def wait_for_gateways() -> None:
    """Sleep long enough for S3 gateways to have polled the access keys and bucket settings."""
    time.sleep(PROPAGATION_S)


def wait_for_exports() -> None:
    """Return when NFS gateways act on the current exports."""
    time.sleep(EXPORTS_REFRESH_S + ANSWER_S)
