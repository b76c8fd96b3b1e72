"""Recreates the directory of a metadata node from its mirror on the data disks.

From a *current* copy (`mirror_choice`) the result is what a power failure would have left, so the
node starts as itself and loses nothing. Any other copy may lack changes that the storage nodes and
clients know, so a lone node continues as after a lost quorum, and one with peers distrusts its log.

`identity/member` is written last, so an interrupted restore leaves no node, and can be repeated.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from cfs.core.errors import Refused
from cfs.core.ids import ROOT_GROUP
from cfs.core.kv import Store
from cfs.core.meta.shard import Shard
from cfs.core.root.machine import RootMachine
from cfs.fs.disk.port import Directory
from cfs.fs.disk.real import RealDirectory
from cfs.fs.disk.whole import (
    make_directory,
    remove_directory,
    remove_file,
    sync_directory,
    write_whole,
)
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.membership.directory import NodeDirectory, decode_map
from cfs.fs.membership.process_directory import ProcessDirectory
from cfs.fs.meta.log.wal import TORN_MARKER
from cfs.fs.meta.mirror.directory import RealMirrorDirectory
from cfs.fs.meta.mirror.ending import Readable
from cfs.fs.meta.mirror.replay import Replay
from cfs.fs.node.mirrored_files import MEMBER, NAMES
from cfs.fs.recovery.mirror_choice import Choice, Chooser
from cfs.fs.recovery.quorum import open_survivor

UNFINISHED = "restoring"
"""An empty file that marks the directory of an unfinished restore, which may be emptied.

A directory with `MEMBER` holds a whole node, even if an interruption has left the mark in it.
"""


class Restored(NamedTuple):
    """The outcome of a restore."""

    name: str
    source: Readable
    doubts: list[str]
    """The reasons why changes may be missing. Without any, the node is current."""
    has_peers: bool
    warnings: list[str]


def restore(
    directory: Path,
    disks: Sequence[Path],
    master_key: bytes,
    *,
    node_id: int | None = None,
    lost_disks: Collection[Path] = (),
    accept_loss: bool = False,
) -> Restored:
    """Restore a metadata node and its shard processes into an empty directory.

    Raises Refused, NotFound, Corrupt, Newer, OSError; the directory is then left empty.
    """
    directories = [RealMirrorDirectory(disk) for disk in disks]
    chooser = Chooser(directories, master_key, lost_disks=lost_disks, accept_loss=accept_loss)
    main_id = chooser.main_process(node_id)
    _empty(directory)
    home = NodeDirectory(directory)
    try:
        main = _restore_process(chooser, main_id, directory)
        home.write_master_key(main.master_key)
        cluster_map = home.load_map()
        assert cluster_map is not None
        choices = {directory: main}
        needed = chooser.mirrored.union(*(group.voters for group in cluster_map.groups))
        for node in cluster_map.nodes:
            if node.parent == main_id and node.node_id in needed:
                process = ProcessDirectory(directory, node.node_id)
                process.create(cluster_map)
                choices[process.path] = _restore_process(chooser, node.node_id, process.path)
        doubts = list(dict.fromkeys(d for choice in choices.values() for d in choice.doubts))
        has_peers = sum(node.is_meta_node for node in cluster_map.nodes) > 1
        if doubts and has_peers:
            _distrust_logs(choices)
        if doubts and not has_peers:  # the storage nodes may know later sessions and epochs
            with open_survivor(home, main_id) as survivor:
                survivor.make_sole_voter()
        write_whole(directory / MEMBER, main.replay.files.files[MEMBER], mode=0o644)
    except BaseException:
        _clear(directory)
        raise
    for choice in choices.values():
        chooser.settle(choice, main.master_key)
    remove_file(directory / UNFINISHED)
    if home.next_master_key():
        chooser.warnings.append(
            "the master key was being replaced: once the node runs, finish that with cfs key "
            "replace-master, and save the new key"
        )
    elif main.master_key != master_key:
        chooser.warnings.append(
            f"the master key was replaced after this one was saved: save {directory}/master.key"
        )
    return Restored(home.membership().name, main.copy, doubts, has_peers, chooser.warnings)


def write_log_and_state(replay: Replay, log: Directory, store: Store) -> None:
    """Durably write a checked copy as a new log and state. Raises Corrupt, OSError."""
    for name, data in replay.segments.items():
        with closing(log.open(name, create=True)) as segment:
            segment.write_at(0, [memoryview(data)])
            segment.sync()
    log.sync()
    for batch in filter(None, replay.records()):
        store.write(batch, sync=False)
    store.write((), sync=True)


def _restore_process(chooser: Chooser, node_id: int, directory: Path) -> Choice:
    choice = chooser.choose(node_id)
    with (
        closing(RealDirectory(directory / "wal")) as log,
        closing(LmdbStore(directory / "state", sync=False)) as store,
    ):
        write_log_and_state(choice.replay, log, store)
        for redo in choice.redo:
            site = decode_map(choice.replay.files.files["map"], "map").site
            redo.run(
                store, RootMachine() if redo.group == ROOT_GROUP else Shard(site, redo.group - 1)
            )
    choice.replay.segments.clear()  # a node may have many processes
    _write_files(directory, choice.replay.files.files)
    return choice


def _distrust_logs(choices: dict[Path, Choice]) -> None:
    """Make the replicas recover as after a torn tail. Raises Refused if they are outdated."""
    if any(choice.is_outdated for choice in choices.values()):
        raise Refused(
            "the mirror is outdated, and the cluster has other metadata nodes: join this "
            "machine as a new node, after cfs node recover-meta if they have no quorum"
        )
    for path in choices:
        write_whole(path / "wal" / TORN_MARKER, b"", mode=0o600)


def _write_files(directory: Path, files: dict[str, bytes]) -> None:
    for name in NAMES:
        if name in files and name != MEMBER:
            make_directory((directory / name).parent)
            write_whole(directory / name, files[name], mode=0o600)


def _empty(directory: Path) -> None:
    """Create the directory, or remove an unfinished restore from it. Raises Refused."""
    make_directory(directory)
    if (directory / UNFINISHED).exists() and not (directory / MEMBER).exists():
        _clear(directory)
    if any(path.name != "lost+found" for path in directory.iterdir()):
        raise Refused(f"{directory} is not empty: move it away, or choose another --dir")
    (directory / UNFINISHED).touch()
    sync_directory(directory)


def _clear(directory: Path) -> None:
    """Empty the directory durably, in an order that leaves no part of a node that could start."""
    if (directory / MEMBER).exists():
        remove_file(directory / MEMBER)
    for path in sorted(directory.iterdir(), key=lambda path: (path.name == UNFINISHED, path)):
        if not path.is_dir():
            remove_file(path)
        elif path.name != "lost+found":
            remove_directory(path)
