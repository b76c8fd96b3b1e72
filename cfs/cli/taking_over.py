"""Has the cluster take a tree over, for `cfs snapshot restore` and `cfs clone`, and shows how far.

It is asked through the mount, so nobody needs more than his own rights there; the work is a job of
the cluster, and what happens here is only watching.
"""

from __future__ import annotations

import os
from typing import Annotated

import typer

from cfs.cli.ask import label_of
from cfs.cli.asked_mount import asked_mount
from cfs.cli.commands.jobs import follow_on
from cfs.cli.mounted import Place
from cfs.cli.output.report import report
from cfs.fs.gateway.fuse.orders import Order
from cfs.fs.node.quantity import parse_rate

Rate = Annotated[
    str, typer.Option("--max-rate", help="Metadata written a second: 1M is some 250 files.")
]


def take_over(
    source: str, target: Place, *, restore: bool, remove: bool, rate: str, as_json: bool,
    detach: bool,
) -> None:  # fmt: skip
    """Start it, or find the one that runs, and show its progress. Raises Refused.

    `source`: a path from the mount's root.
    """
    name = b"" if target.path == target.root else os.fsencode(target.path.name)
    directory = target.path.parent if name else target.path
    if not os.access(directory, os.R_OK) and target.path.is_dir():
        directory, name = target.path, b""
    asked = Order(
        source=os.fsencode(source), name=name,
        path=label_of(target.inside), restore=restore, remove=remove,
        rate=parse_rate(rate) if rate else None,
    )  # fmt: skip
    with asked_mount(directory) as mount:
        mount.flush()
        number = mount.ask(asked)["id"]
        if not detach:
            follow_on(mount, number, as_json=as_json)
        else:
            said = f"job {number} runs; look: cfs admin job attach {number} --on {directory}"
            report("started", said, as_json=as_json, id=number)
