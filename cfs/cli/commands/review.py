"""`cfs admin review`: list the credentials that a restore has brought back."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import ADMIN, Directory
from cfs.cli.output.report import Json, report
from cfs.core.api import admin
from cfs.core.root.records import JobState
from cfs.core.root.restore_review import KIND, Review
from cfs.fs.display.escaping import one_line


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
    """
    number, pending = find_review(directory)
    if pending is None:
        report("reviewed", "nothing waits for a review", as_json=as_json, changed=False)
    elif done:
        call_admin(directory, admin.JobControl(id=number, action="cancel"))
        report("reviewed", "the review is done", as_json=as_json, changed=True)
    else:
        report_review(pending, as_json=as_json)


def find_review(directory: Path) -> tuple[int, Review | None]:
    """Return the cluster's unfinished review, if any, with the number of its job."""
    for job in call_admin(directory, admin.JobList()).jobs:
        if job.kind == KIND and job.state not in (JobState.DONE, JobState.CANCELLED):
            return job.id, msgspec.convert(job.spec, Review)
    return 0, None


def report_review(pending: Review, *, as_json: bool) -> None:
    """Print the credentials of a review."""
    report("review", "\n".join(map(one_line, pending.lines())), as_json=as_json, **pending.spec)
