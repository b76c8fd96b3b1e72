"""`cfs node`: gathers the commands for nodes and other members."""

from __future__ import annotations

import typer

from cfs.cli.commands import admin_node, lost, members
from cfs.cli.commands.add_disk import add_disk
from cfs.cli.commands.discard_mirror import discard_mirror
from cfs.cli.commands.maintenance import maintenance
from cfs.cli.commands.own import own
from cfs.cli.commands.readdress import readdress
from cfs.cli.commands.rebuild_meta import rebuild_meta
from cfs.cli.commands.rediscover import rediscover
from cfs.cli.commands.replace_disk import replace_disk
from cfs.cli.commands.restore import recover_meta
from cfs.cli.commands.restore_meta import restore_meta
from cfs.cli.sections import SectionedGroup

app = typer.Typer(
    help="Add, list, drain, repair and remove nodes and clients.",
    no_args_is_help=True,
    cls=SectionedGroup,
)

app.command("token")(members.token)
app.command("join")(members.join)
app.command("list")(members.list_members)
app.command("revoke")(members.revoke)
app.command("readmit")(members.readmit)
app.command("recover-admin")(members.recover_admin)
app.command("add")(admin_node.add)
app.command("drain")(admin_node.drain)
app.command("out")(admin_node.out)
app.command("remove")(admin_node.remove)
app.command("set")(admin_node.set_node)
app.command("processes")(admin_node.processes)
app.command("usage")(admin_node.list_nodes)
app.command("disks")(admin_node.disks)
app.command("lost")(lost.lost)
app.command("tokens")(lost.tokens)
app.command("add-disk")(add_disk)
app.command("replace-disk")(replace_disk)
app.command("readdress")(readdress)
app.command("rediscover")(rediscover)
app.command("maintenance")(maintenance)
app.command("own")(own)
app.command("rebuild-meta")(rebuild_meta)
app.command("recover-meta")(recover_meta)
app.command("restore-meta")(restore_meta)
app.command("discard-mirror")(discard_mirror)
