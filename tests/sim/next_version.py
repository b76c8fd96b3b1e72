"""Dummy features of an imaginary next CFS release, used to simulate upgrades.

See `versions`.

That version has one more feature level, whose additions follow `docs/design/formats.md`:

* a field: an inode has a *label*, a number that programs set and `stat` shows;
* commands and records: a shard stores *notes* under new keys, and the root group a *motto*;
* an RPC method (`meta.note`), an administrative command (`motto`), and a new hello field.

Each function below patches one module of the copy right after it is executed. Annotations must not
be strings here, because they refer to the types of the copy.
"""

from collections.abc import Callable
from functools import reduce
from operator import or_
from typing import Annotated, Any, ClassVar, get_args

import msgspec

from cfs.core.errors import Refused

CHANGES: dict[str, Callable[[Any, Any], None]] = {}
"""The patches that turn CFS modules into an imaginary next release for upgrade tests, by module.

Each takes the module and its `Version`.
"""
NOTE_PREFIX = b"~"
MOTTO_KEY = b"~"
NOTE_NUMBER = 250


def changes(name):
    """Return a decorator that registers a module patch used to simulate a future release."""

    def register(change):
        CHANGES[name] = change
        return change

    return register


def level_of(version):
    """Return the feature level that introduces the simulated next release's features."""
    return version.module("cfs.core.levels").newest()


def since(version):
    """Return the annotation that marks a message field as added by a simulated future release."""
    return version.module("cfs.core.levels").Since(level_of(version))


@changes("cfs.core.levels")
def _levels(levels, _version):
    levels.TABLE = {**levels.TABLE, levels.newest() + 1: "labels, notes and a motto"}


@changes("cfs.net.hello")
def _hello(hello, _version):
    class Hello(hello.Hello, frozen=True, array_like=True, kw_only=True):
        protocol_max: int = hello.PROTOCOL_MAX + 1
        software: str = "next"
        more: int = 1

    hello.Hello = Hello
    hello.OURS = Hello(format_max=hello.levels.newest())


# --- a new field: its record, its response and its request


@changes("cfs.core.meta.records")
def _records(records, version):
    class Inode(records.Inode, frozen=True, array_like=True, kw_only=True):
        label: Annotated[int, since(version)] = 0

        def attr(self, ino):
            return msgspec.structs.replace(super().attr(ino), label=self.label)

    records.Inode, records.INODE = Inode, records.Codec(Inode)


@changes("cfs.core.api.attr")
def _attr(attr, version):
    class Attr(attr.Attr, frozen=True, array_like=True, kw_only=True):
        label: Annotated[int, since(version)] = 0

    attr.Attr = Attr


@changes("cfs.core.api.meta")
def _meta(meta, version):
    class SetAttr(meta.SetAttr, frozen=True, array_like=True, kw_only=True):
        label: Annotated[int | None, since(version)] = None

    others = (op for op in get_args(meta.ClientOp) if op is not meta.SetAttr)
    meta.SetAttr, meta.ClientOp = SetAttr, reduce(or_, others, SetAttr)


@changes("cfs.core.meta.change")
def _change(change, _version):
    original = change.attributes

    def attributes(inode, op, now, *, resized):
        label = inode.label if op.label is None else op.label
        return {**original(inode, op, now, resized=resized), "label": label}

    change.attributes = attributes


def is_supported(files, version):
    """Return whether the cluster has enabled the simulated future release's features."""
    return files.client.router.level() >= level_of(version)


def require(feature, *, supported):
    """Raise Refused if the cluster does not support a feature yet."""
    if not supported:
        raise Refused(f"{feature} require cfs admin upgrade finish")


# --- a new shard command, its record and its RPC method


@changes("cfs.core.meta.commands")
def _commands(commands, version):
    class Note(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="note"):
        LEVEL: ClassVar[int] = level_of(version)

        name: bytes
        text: bytes

    command_types = tuple[commands.Command | Note, ...]

    class Batch(commands.Batch, frozen=True, array_like=True):
        commands: command_types

    commands.Note, commands.Batch = Note, Batch
    commands._decode_batch = msgspec.msgpack.Decoder(Batch).decode


@changes("cfs.core.meta.shard")
def _shard(shard, version):
    records = version.module("cfs.core.meta.records")

    class NoteRecord(msgspec.Struct, frozen=True, array_like=True):
        text: bytes
        times: int

    codec = records.Codec(NoteRecord)

    def note(draft, command):
        key = NOTE_PREFIX + command.name
        before = draft.get(key)
        times = 1 if before is None else codec.decode(before).times + 1
        draft.put(key, codec.encode(NoteRecord(command.text, times), draft.state.epoch))
        return shard.Done()

    shard._RUN[version.module("cfs.core.meta.commands").Note] = note


class TakeNote(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A test-only RPC request, new in a simulated release, to store a named text."""

    shard: int
    name: bytes
    text: bytes


@changes("cfs.core.api.methods")
def _methods(methods, _version):
    row = methods._row(
        NOTE_NUMBER, "meta.note", TakeNote, methods._E, methods._USERS, idempotent=True
    )
    methods.METHODS = (*methods.METHODS, row)
    methods.BY_NUMBER[NOTE_NUMBER] = methods.BY_NAME["meta.note"] = row


@changes("cfs.fs.meta.service")
def _service(service, _version):
    class MetaService(service.MetaService):
        def __init__(self, **kwargs):
            super().__init__(**kwargs)
            self.handlers = {**self.handlers, "meta.note": self._note}

        async def _note(self, _context, request, _payload):
            command = service.commands.Note(name=request.name, text=request.text)
            await self.shard_leader(request.shard).propose(command)
            return service.meta.Empty()

    service.MetaService = MetaService


@changes("cfs.fs.client.files")
def _files(files, version):
    async def note(self, shard, name, text):
        """Durably store a named text in a shard: a dummy feature for upgrade tests."""
        require("notes", supported=is_supported(self, version))
        request = TakeNote(shard=shard, name=name, text=text)
        await self.client.session.read(shard, "meta.note", request, deadline=self.client.deadline())

    async def set_label(self, ino, label):
        """Set a numeric label on an inode: a dummy feature for upgrade tests.

        Raises Refused until every node supports labels.
        """
        require("labels", supported=self.supports_new_features())
        return await self.attributes.change(files.meta.SetAttr(ino=ino, label=label))

    files.Files.note = note
    files.Files.set_label = set_label
    files.Files.supports_new_features = lambda self: is_supported(self, version)


# --- a new root command, its record and its administrative request


@changes("cfs.core.root.commands")
def _root_commands(commands, version):
    class SetMotto(commands.Command, frozen=True, kw_only=True, tag="motto"):
        LEVEL: ClassVar[int] = level_of(version)

        text: str

    commands.SetMotto = SetMotto
    commands.AnyCommand = commands.AnyCommand | SetMotto
    commands._DECODER = msgspec.msgpack.Decoder(commands.AnyCommand)


@changes("cfs.core.root.machine")
def _root_machine(machine, _version):
    class Motto(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
        text: str

    def set_motto(kv, command):
        kv.put(MOTTO_KEY, machine.encode(Motto(text=command.text)))
        return 0

    machine._APPLY[machine.commands.SetMotto] = set_motto


@changes("cfs.core.api.admin")
def _admin(admin, _version):
    class Motto(admin.Request[admin.Done], frozen=True, kw_only=True):
        RULES = admin.Rules("motto")
        text: str

    admin.Motto = Motto
    row = admin.Command(name="motto", request=Motto, answer=admin.Done)
    admin.BY_NAME["motto"] = admin.BY_REQUEST[Motto] = row


@changes("cfs.fs.root.cluster.upgrade")
def _upgrade(upgrade, _version):
    class Upgrade(upgrade.Upgrade):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.table[upgrade.admin.Motto] = self._motto

        async def _motto(self, request, _by):
            await self._replica.propose(upgrade.commands.SetMotto(text=request.text))
            return upgrade.admin.Done()

    upgrade.Upgrade = Upgrade
