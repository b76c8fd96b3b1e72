"""`cfs admin review`: list the credentials that a restore has brought back."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.report import Json, report
from cfs.cli.propagation import wait_for_gateways
from cfs.core.api import admin
from cfs.core.errors import Unavailable
from cfs.core.root.records import JobState
from cfs.core.root.restore_review import KIND, POLICIES, Review
from cfs.fs.display.escaping import one_line

LISTING_S = 60
"""How long the command waits for the list of bucket policies."""


def review(
    *,
    done: Annotated[
        bool, typer.Option("--done", help="Confirm that you have checked the list.")
    ] = False,
    directory: Directory = ADMIN,
    as_json: Json = False,
) -> None:
    """List the credentials that a restore or forced failover has brought back.

    If no surviving node knows which members, keys, tokens, users and exports were withdrawn after
    the backup, cfs status has a problem. Withdraw them again, then run this command with --done.
    The list also has all bucket policies, which allow nothing until then.
    """
    reviews = _reviews(directory)
    if not reviews:
        report("reviewed", "nothing waits for a review", as_json=as_json, changed=False)
    elif done:
        for number, _ in reviews.values():
            call_admin(directory, admin.JobControl(id=number, action="cancel"))
        if POLICIES in reviews:
            wait_for_gateways(directory)
        report("reviewed", "the review is done", as_json=as_json, changed=True)
    else:
        report_review(_joined(reviews), as_json=as_json)


def waiting_review(directory: Path) -> Review | None:
    """Return all that waits for a review, if anything, without policies that are not listed yet."""
    try:
        reviews = _reviews(directory)
    except Unavailable:
        return find_review(directory)[1]
    return _joined(reviews) if reviews else None


def _reviews(directory: Path) -> dict[str, tuple[int, Review]]:
    """Return the unfinished reviews by kind, with the numbers of their jobs."""
    policies = listed_policies(directory)
    found = {KIND: find_review(directory), POLICIES: policies}
    return {kind: (n, pending) for kind, (n, pending) in found.items() if pending is not None}


def _joined(reviews: dict[str, tuple[int, Review]]) -> Review:
    parts = [pending for _, pending in reviews.values()]
    return Review(
        reason=", and ".join(pending.reason for pending in parts),
        names=tuple(name for pending in parts for name in pending.names),
        count=sum(pending.count for pending in parts),
    )


def listed_policies(directory: Path) -> tuple[int, Review | None]:
    """Return the review of bucket policies once the leader has listed them. Raises Unavailable."""
    for _ in range(LISTING_S):
        number, pending = find_review(directory, POLICIES)
        if pending is None or pending.count:
            return number, pending
        time.sleep(1)
    raise Unavailable("the bucket policies are not listed yet; see cfs admin jobs, and try again")


def find_review(directory: Path, kind: str = KIND) -> tuple[int, Review | None]:
    """Return the cluster's unfinished review, if any, with the number of its job."""
    for job in reversed(call_admin(directory, admin.JobList()).jobs):  # a list follows its request
        if job.kind == kind and job.state not in (JobState.DONE, JobState.CANCELLED):
            return job.id, msgspec.convert(job.spec, Review)
    return 0, None


def report_review(pending: Review, *, as_json: bool) -> None:
    """Print the credentials of a review."""
    report("review", "\n".join(map(one_line, pending.lines())), as_json=as_json, **pending.spec)
