"""The names and directories of the claims that a provisioner creates for Kubernetes.

In each CFS volume that it may use, a provisioner owns one tree:

    /kubernetes/PROVISIONER/claims/KEY/data      the files of a claim, under a quota
    /kubernetes/PROVISIONER/snapshots/KEY/data   the files of a snapshot
    /kubernetes/PROVISIONER/deleted/             trees that a job is deleting

A pod gets only `data`. The record of a claim or snapshot is on the directory above, out of its
reach.
"""

from __future__ import annotations

import re

TOP = "kubernetes"
CLAIMS, SNAPSHOTS, DELETED = "claims", "snapshots", "deleted"
DATA = "data"
RECORD = b"user.cfs.claim"
"""The extended attribute that holds the record."""
PROVISIONER = re.compile(r"[a-z0-9][a-z0-9-]{0,31}")
KEY = re.compile(r"[a-z0-9_][a-z0-9-]{0,44}")
"""The name of a claim or snapshot. The longest that Kubernetes makes is `snapshot-` and a UUID."""


def data_path(provisioner: str, key: str) -> str:
    """Return the path of a claim's files, from the root of its CFS volume."""
    return f"/{TOP}/{provisioner}/{CLAIMS}/{key}/{DATA}"
