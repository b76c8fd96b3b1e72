"""The first steps of a root leader: creating the cluster, and announcing itself.

The leader of a new cluster proposes the genesis command that `bootstrap` left in the node's
directory, and then removes the file.
"""

from __future__ import annotations

import trio

from cfs.core import levels
from cfs.core.errors import CfsError
from cfs.core.root import commands, records
from cfs.fs.root.cluster import event_texts as texts
from cfs.fs.root.runtime.runtime import Runtime
from cfs.net.log import LOG
from cfs.net.workers import Worker

RETRY_S = 0.2


async def create_cluster(runtime: Runtime, worker: Worker) -> None:
    """Return once the cluster exists. `worker` shows what it waits for."""
    replica, genesis = runtime.replica, await runtime.threads.run(runtime.node_directory.genesis)
    while genesis is not None:
        command = commands.decode(genesis)
        first_map = await runtime.threads.run(runtime.node_directory.load_map)
        try:
            group = replica.require(made=False)
            if first_map is not None:
                await group.raise_level(first_map.level)
            await replica.propose(command)
            if group.level > levels.OLDEST:
                await replica.propose(commands.SetLevel(level=group.level))
        except CfsError as error:
            worker.last_error = f"the cluster has not been created yet: {error}"
            await trio.sleep(RETRY_S)
            continue
        await runtime.threads.run(runtime.node_directory.remove_genesis)
        LOG.info("cluster_made")
        break
    while records.get_counters(replica.state).next_node == 1:
        worker.last_error = "the root group holds no cluster, and this node has no genesis file"
        await trio.sleep(RETRY_S)
    worker.last_error = ""


async def announce_leader(runtime: Runtime) -> None:
    """Note the new leader in the event log, if that is possible at once."""
    try:
        await runtime.replica.note(texts.LEADER(runtime.member.name))
    except CfsError as error:
        LOG.info("leader_not_announced", error=str(error))
