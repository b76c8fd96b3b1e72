"""What the next version of the product knows and this one does not; see `versions`.

It has one level more, and what comes with it follows `docs/design/formats.md`:

* a field: an inode has a *label*, a number that programs set and `stat` shows;
* commands and records: a shard keeps *notes* under keys of their own, the root group a *motto*;
* a method (`meta.note`), a command for operators (`motto`), and more in each hello.

Each function below changes one module of the copy, right after that was run. No annotation here is
a text: the types are those of the copy.
"""

from collections.abc import Callable
from functools import reduce
from operator import or_
from typing import Annotated, Any, ClassVar, get_args

import msgspec

from cfs.core.errors import Refused

CHANGES: dict[str, Callable[[Any, Any], None]] = {}
"""By the module that they change: functions of it and of its version."""
NOTE_PREFIX = b"~"
MOTTO_KEY = b"~"
NOTE_NUMBER = 250


def changes(name):
    """Enter a function that changes this module."""

    def enter(change):
        CHANGES[name] = change
        return change

    return enter


def level_of(version):
    """Give the level that all this comes with."""
    return version.module("cfs.core.levels").newest()


def since(version):
    """Give the mark of a field that comes with it."""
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


# --- a field: where it is stored, where it is shown, who sets it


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
    plain = change.attributes

    def attributes(there, op, now, *, resized):
        label = there.label if op.label is None else op.label
        return {**plain(there, op, now, resized=resized), "label": label}

    change.attributes = attributes


def known(files, version):
    """Tell whether the cluster knows all this."""
    return files.client.router.level() >= level_of(version)


def require(what, *, is_known):
    """Refuse what the cluster does not know yet."""
    if not is_known:
        raise Refused(f"{what} come with cfs admin upgrade finish")


# --- a command and a record of shards, and the method that has them made


@changes("cfs.core.meta.commands")
def _commands(commands, version):
    class Note(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="note"):
        LEVEL: ClassVar[int] = level_of(version)

        name: bytes
        text: bytes

    known = tuple[commands.Command | Note, ...]

    class Batch(msgspec.Struct, frozen=True, array_like=True):
        time_ns: int
        commands: known

    commands.Note, commands.Batch = Note, Batch
    commands._decode_batch = msgspec.msgpack.Decoder(Batch).decode


@changes("cfs.core.meta.shard")
def _shard(shard, version):
    records = version.module("cfs.core.meta.records")

    class Kept(msgspec.Struct, frozen=True, array_like=True):
        text: bytes
        times: int

    codec = records.Codec(Kept)

    def note(draft, command):
        key = NOTE_PREFIX + command.name
        before = draft.get(key)
        times = 1 if before is None else codec.decode(before).times + 1
        draft.put(key, codec.encode(Kept(command.text, times), draft.state.epoch))
        return shard.Done()

    shard._RUN[version.module("cfs.core.meta.commands").Note] = note


class TakeNote(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Keep a text under a name, in this shard."""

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
        def __init__(self, **given):
            super().__init__(**given)
            self.handlers = {**self.handlers, "meta.note": self._note}

        async def _note(self, _context, request, _payload):
            command = service.commands.Note(name=request.name, text=request.text)
            await self.led(request.shard).propose(command)
            return service.meta.Empty()

    service.MetaService = MetaService


@changes("cfs.fs.client.files")
def _files(files, version):
    async def note(self, shard, name, text):
        """Have a shard keep a text; it is durable on return."""
        require("notes", is_known=known(self, version))
        request = TakeNote(shard=shard, name=name, text=text)
        await self.client.session.read(shard, "meta.note", request, deadline=self.client.deadline())

    async def set_label(self, ino, label):
        """Label an inode. Raises Refused before every node knows labels."""
        require("labels", is_known=self.knows_news())
        return await self.attributes.change(files.meta.SetAttr(ino=ino, label=label))

    files.Files.note = note
    files.Files.set_label = set_label
    files.Files.knows_news = lambda self: known(self, version)


# --- a command and a record of the root group, and the operator's word for it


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
    class Motto(admin.Request, frozen=True, kw_only=True):
        text: str

    admin.Motto = Motto
    row = admin.Command(name="motto", request=Motto, answer=admin.Done)
    admin.BY_NAME["motto"] = admin.BY_REQUEST[Motto] = row


@changes("cfs.fs.root.upgrade")
def _upgrade(upgrade, _version):
    class Upgrade(upgrade.Upgrade):
        def __init__(self, replica, nodes):
            super().__init__(replica, nodes)
            self.table[upgrade.admin.Motto] = self._motto

        async def _motto(self, request, _by):
            await self._replica.propose(upgrade.commands.SetMotto(text=request.text))
            return upgrade.admin.Done()

    upgrade.Upgrade = Upgrade
