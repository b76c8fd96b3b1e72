"""Waits after a change that clients and gateways learn of by polling.

A setting is to be in force when its command returns. Quotas and the trash have the cluster see to
that. For the settings here the command waits out the polling period, which covers every process
that can reach the cluster.
"""

from __future__ import annotations

import time

from cfs.fs.gateway.s3.auth.access import REFRESH_S

MAP_S = 2.5
"""Clients hear of a new map when they renew their leases, every second, and look for a new volume
key in it every second."""
ANSWER_S = 1.0
"""Allowed for the cluster's answer to a gateway."""


def wait_for_clients() -> None:
    """Return when clients act on the current cluster map."""
    time.sleep(MAP_S)


def wait_for_gateways() -> None:
    """Return when S3 gateways act on the current keys and bucket settings."""
    time.sleep(REFRESH_S + ANSWER_S)
