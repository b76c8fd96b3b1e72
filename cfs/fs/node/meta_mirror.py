"""Connects a metadata process to its mirror: says when it is needed, and on which disks.

The mirror (`cfs.fs.meta.mirror`) is needed while the node votes in a Raft group that cannot lose
it. The disks are those in the list of the machine's storage node, so they follow `add-disk`,
`replace-disk` and drains. The cluster simulator has no mirror; `tests/sim/mirror` simulates it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from cfs.core import levels
from cfs.core.api.cluster import Role
from cfs.core.errors import CfsError, Refused, Unavailable
from cfs.core.ids import ROOT_GROUP, SERIAL_MAX, ShardId, SiteId, make_ino
from cfs.core.kv import Reader, ViewableStore
from cfs.core.meta import keys
from cfs.core.meta.records import STATE
from cfs.core.place.replicas import REPLICAS, mirror_copies_wanted
from cfs.core.root import restore_hold
from cfs.fs.disk import media
from cfs.fs.disk.port import Directory
from cfs.fs.disk.whole import RealStateFile, StateFile, remove_file, write_whole
from cfs.fs.display.escaping import quoted
from cfs.fs.membership.directory import GONE_BACK, NodeDirectory
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.mirror import history
from cfs.fs.meta.mirror.copies import DataDisk, describe
from cfs.fs.meta.mirror.copy_format import Owner
from cfs.fs.meta.mirror.directory import RealMirrorDirectory
from cfs.fs.meta.mirror.driver import Mirror, MustRestore, Need, advance
from cfs.fs.meta.mirror.survey import MasterKey, Members
from cfs.fs.meta.replicas.host import Host
from cfs.fs.meta.state.group_record import decode_group, meta_key, pack_slot
from cfs.fs.meta.state.state import State
from cfs.fs.node.key_check import opens_secrets
from cfs.fs.node.mirrored_files import MasterKeyFile, MirroredFiles
from cfs.fs.node.ports import SystemPorts
from cfs.fs.node.process import Process
from cfs.fs.root.runtime import ports
from cfs.fs.store import disk_list
from cfs.net.periodic import run_periodically
from cfs.net.supervision import keep_running
from cfs.net.workers import Worker

POLL_S = 1.0
STORAGE_DIRECTORIES = ("storage", "storage1")
"""The names that `cfs node join` and `cfs up` give to the storage node beside a metadata node."""


class MetaMirror(ports.Mirror):
    """Wraps a process's log directory and state store, and keeps their mirror.

    `is_key_in_use` confirms a new master key of the main process. A `rebuilt` node may be behind
    its mirror.
    """

    def __init__(
        self,
        process: Process,
        log_directory: Directory,
        store: ViewableStore,
        *,
        is_key_in_use: Callable[[bytes], bool],
        rebuilt: bool,
    ) -> None:
        self.store = store
        self._log_directory = log_directory
        self._process = process
        self._mirror: Mirror | None = None
        self._turn = trio.Lock()
        self._host: Host | None = None
        self._node = process.view.node(process.member.node_id)
        self._mark = process.node_directory.path / GONE_BACK
        self._has_gone_back = False
        if not isinstance(process.ports, SystemPorts):
            return
        parent = self._node.parent if self._node is not None else 0
        self._has_gone_back = not parent and self._mark.exists()
        self._home = SystemHome(process, None if parent else is_key_in_use)
        self._mirror = Mirror(
            self._home,
            Owner(process.member.cluster_id, process.member.node_id, parent),
            log=log_directory,
            store=store,
            clock=process.clock,
            entropy=process.entropy,
            is_rebuilt=rebuilt,
        )
        self._log_directory, self.store = self._mirror.log, self._mirror.store

    def open_log(self, open_log: Callable[[Directory], Wal]) -> Wal:
        """Open the log, with the mirror's help if it is damaged. Raises Corrupt."""
        if self._mirror is not None and self._wanted(None):
            return self._mirror.open_log(open_log, self._must_verify)
        return open_log(self._log_directory)

    def check_key(self, log: Wal, state: State) -> None:
        """Keep a wrong master key from the mirror. Raises Refused if no peer has the right one."""
        process = self._process
        home = process.node_directory
        if self._mirror is None or opens_secrets(home, log, state):
            return
        if sum(node.is_meta_node for node in process.view.map.nodes) == 1:
            raise Refused(
                f"{home.path}/master.key is not the key of this node's metadata: put the key that "
                "was saved last there; if it is that key, the metadata is out of date, so stop "
                f"all nodes here, move {quoted(home.path)} away and run cfs node restore-meta"
            )
        self._home.key.distrust()

    def resume(self, host: Host) -> None:
        """Continue the existing copies before the node serves. Raises MustRestore."""
        self._host = host
        if self._mirror is not None:
            with self._marking(self._mirror):
                self._mirror.resume(self._need(host))

    def start(self, nursery: trio.Nursery, host: Host) -> None:
        """Keep the mirror in the background."""
        if self._mirror is not None:
            nursery.start_soon(keep_running, self._run, self._mirror, host)

    def counters(self) -> dict[str, int]:
        """Return the number of complete copies, for the heartbeat."""
        return {} if self._mirror is None else {"mirror_copies": len(self._mirror.complete)}

    def may_be_behind(self) -> bool:
        """Return whether a restore of the mirror may need file data that looks like garbage."""
        return self._has_gone_back or (self._mirror is not None and self._mirror.may_be_behind)

    def has_unseen_disk(self) -> bool:
        """Return whether any data disk is still to be searched for such changes."""
        return self._mirror is not None and self._mirror.has_unseen_disk

    def may_have_gone_back(self) -> bool:
        """Return whether the copies did not confirm the node's state at its start."""
        return self._mirror is not None and self._mirror.may_have_gone_back

    def has_gone_back(self) -> bool:
        """Return whether the node has stopped for a newer copy, and now goes on without it."""
        return self._has_gone_back

    async def forget_going_back(self) -> None:
        """End `has_gone_back` durably, because the root group has recorded it. Raises OSError."""
        await self._process.threads.run(remove_file, self._mark)
        self._has_gone_back = False

    def outage(self) -> int:
        """Return a number that grows with each period in which changes wait; 0 outside them."""
        mirror = self._mirror
        return 1 + mirror.filled_count if mirror is not None and mirror.must_wait else 0

    def require_copy(self) -> None:
        """Raise Unavailable while a change must not be acknowledged."""
        if self._mirror is not None and self._mirror.must_wait:
            raise Unavailable("no data disk can hold the metadata mirror; see cfs status")

    async def send_files(self) -> None:
        """Make the present small files of the node durable in the copies."""
        if self._mirror is not None and self._host is not None:
            async with self._turn:
                await self._process.threads.run(self._mirror.send_files, self._need(self._host))

    async def scrub(self, *, repair: bool) -> tuple[str, bool]:
        """Verify the copies and the small files; return any damage, and whether it is repaired."""
        if (mirror := self._mirror) is None or self._host is None or not self._wanted(self._host):
            return "", False
        await self._complete(mirror.scrub())
        damage = await self._damage(mirror)
        if not damage or not repair:
            return damage, False
        async with self._turn:
            await self._process.threads.run(self._home.repair_files)
        while await self._tend(mirror, self._host):
            pass
        return damage, not await self._damage(mirror)

    async def repair(self) -> bool:
        """Repair the log and the state from the mirror, and return whether that has worked."""
        if self._mirror is None:
            return False
        try:
            await self._complete(self._mirror.repair())
        except CfsError:
            return False
        return True

    def _must_verify(self, group: int) -> bool:
        return may_reuse_numbers(self.store, group, SiteId(self._process.view.map.site))

    async def _complete(self, task: Iterator[None]) -> None:
        is_unfinished = True
        while is_unfinished:
            async with self._turn:
                is_unfinished = await self._process.threads.run(advance, task)

    async def _damage(self, mirror: Mirror) -> str:
        async with self._turn:
            return "; ".join([*mirror.damaged_copies(), *self._home.damage()])

    async def _run(self, mirror: Mirror, host: Host) -> None:
        worker = Worker("mirror")

        async def step() -> None:
            while await self._tend(mirror, host):
                worker.state = "copying"
            worker.state, worker.progress = "idle", ", ".join(map(str, mirror.complete))
            async with self._turn:
                if problems := mirror.problems(self._need(host)):
                    raise Unavailable("; ".join(problems))

        await run_periodically(
            step, POLL_S, tolerate=(CfsError, OSError), worker=worker, failure_event="mirror_failed"
        )

    async def _tend(self, mirror: Mirror, host: Host) -> bool:
        def tend() -> bool:
            with self._marking(mirror):
                return mirror.tend(need)

        async with self._turn:
            if (need := self._need(host)).wanted:  # a new copy would miss the engine's writes
                await host.writer.keep_tail()
            else:
                host.writer.lends_tail = True
            try:
                return await self._process.threads.run(tend)
            except MustRestore as error:
                host.fail(error)
                return False

    @contextmanager
    def _marking(self, mirror: Mirror) -> Iterator[None]:
        """Remember a stop for a newer copy, which may be discarded or unmounted. Blocks.

        A restore of the mirror replaces the directory, and the mark with it.
        """
        try:
            yield
        finally:
            if mirror.has_lost_changes:
                with suppress(OSError):  # the node must stop, and say why
                    write_whole(self._mark, b"", mode=0o600)

    def _need(self, host: Host) -> Need:
        root = host.groups.get(ROOT_GROUP)  # after a recovery, the stored map lags behind it
        is_held = root is not None and not root.paused and restore_hold.is_held(root.state)
        return Need(
            wanted=self._wanted(host),
            used_bytes=host.log.bytes_used() + self.store.bytes_used(),
            level=self._process.view.map.level,
            has_peer=all(len(group.state.config.voters) > 1 for group in host.groups.values()),
            is_held=is_held or self._process.view.map.held,
        )

    def _wanted(self, host: Host | None) -> int:
        """Return the number of copies to keep.

        The map and the log name new voters early, so the applied membership must agree.
        """
        view = self._process.view
        if view.map.level < levels.META_MIRROR or not self._process.configuration.meta.mirror:
            return 0
        main_id = self._node.main_id if self._node is not None else self._process.member.node_id
        own = {node.node_id for node in view.map.nodes if node.main_id == main_id}
        groups = [group.voters for group in view.map.groups]
        for group in host.groups.values() if host else ():
            groups += [group.config.voters, group.state.config.voters]
        is_needed = any(len(voters) < REPLICAS and own.intersection(voters) for voters in groups)
        return mirror_copies_wanted(view.map) if is_needed else 0


class SystemHome:
    """The real directory of a metadata process, and its machine; implements `driver.Home`.

    A shard process has no `is_key_in_use`, and takes only the key that its main process records.
    """

    def __init__(self, process: Process, is_key_in_use: Callable[[bytes], bool] | None) -> None:
        self.path = process.node_directory.path
        self.drives = media.hardware_of(self.path).drives
        self.history: StateFile = RealStateFile(self.path / history.FILE_NAME)
        self._process = process
        self._mount_point = media.mount_point(self.path)
        self._files = MirroredFiles(self.path)
        self.key = MasterKeyFile(
            process.directory / "master.key",
            is_key_in_use or self._is_key_of_main,
            checks_start=is_key_in_use is not None,
        )
        self._list_fault = ""

    def list_disks(self) -> dict[str, str] | None:
        """Return the storage node's disks on other file systems, by id; None if that is unknown."""
        self._list_fault = ""
        for storage in self._storage_directories():
            try:
                disks = disk_list.DiskList(
                    RealStateFile(storage / disk_list.FILE_NAME), str(storage)
                ).read()
                if disks is None or not self._is_of_this_cluster(storage):
                    continue
            except PermissionError:  # the node of another user, whose disks are not writable either
                continue
            except (CfsError, OSError) as error:
                self._list_fault = f"the data disks are unknown: {describe(error)}"
                continue
            return {
                disk.disk_id: disk.path
                for disk in disks
                if disk.disk_id and not disk.given_up and not disk.removed
                if disk.mount_point != self._mount_point
            }
        return None

    def open_disk(self, path: Path, disk_id: str) -> DataDisk:
        """Return a data disk, without touching it."""
        return DataDisk(RealMirrorDirectory(path), disk_id, self._process.clock)

    def members(self) -> Members:
        """Return the metadata processes of the cluster map."""
        nodes = [node for node in self._process.view.map.nodes if node.role == Role.META]
        me = self._process.member.node_id
        return Members({n.node_id for n in nodes}, {n.node_id for n in nodes if n.parent == me})

    def master_key(self) -> MasterKey:
        """Return the master key; the last intact one if its file is damaged."""
        return self.key.read()

    def files(self) -> dict[str, bytes] | None:
        """Return the last intact contents of the small files; None if they never were intact."""
        return self._files.read()

    def repair_files(self) -> None:
        """Write the damaged small files again. Raises OSError."""
        self._files.repair()

    def damage(self) -> list[str]:
        """Describe the faults that the last calls of the other methods have met."""
        files = [
            f"{fault}: correct it, or run cfs admin scrub --deep"
            for fault in list(self._files.damage.values())[:1]
        ]
        return list(filter(None, [*files, self.key.damage, self._list_fault]))

    def _is_key_of_main(self, key: bytes) -> bool:
        if self._process.view.map.level < levels.KEY_GENERATIONS:
            return True
        recorded = history.read(RealStateFile(self._process.directory / history.FILE_NAME)).key
        return recorded is not None and recorded[1] == history.digest_of(key)

    def _storage_directories(self) -> list[Path]:
        directory = self._process.directory.absolute()
        if configured := self._process.configuration.meta.storage_dir:
            return [directory / configured]
        return [directory.parent / name for name in STORAGE_DIRECTORIES]

    def _is_of_this_cluster(self, storage: Path) -> bool:
        return NodeDirectory(storage).membership().cluster_id == self._process.member.cluster_id


def may_reuse_numbers(store: Reader, group: int, site: SiteId) -> bool:
    """Return whether a group's counters may be stale. No restore undoes the reuse of a number.

    The root group has many counters, and is small. A shard's is compared with its inodes.
    """
    if group == ROOT_GROUP or (header := store.get(meta_key(group))) is None:
        return True
    prefix, shard = pack_slot(decode_group(header).slot), ShardId(group - 1)
    state = store.get(prefix + keys.STATE)
    serial = 0 if state is None else STATE.decode(state).serial
    first, last = (prefix + keys.inode(make_ino(site, shard, n)) for n in (serial + 1, SERIAL_MAX))
    return any(store.scan(first, last))
