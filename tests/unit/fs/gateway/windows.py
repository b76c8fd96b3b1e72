"""A tree in memory behind the SMB gateway's permissions, with Samba's own library as the judge.

Importing this module skips the tests unless Debian's python3-samba is installed.
"""

import errno
import functools
import itertools
import stat
import sys
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta import access, acl
from cfs.fs.gateway.smb.permissions import descriptors as sd
from cfs.fs.gateway.smb.permissions.overlay import SAMBAS, WindowsPermissions
from cfs.fs.gateway.smb.permissions.trustees import Trustees

sys.path.append("/usr/lib/python3/dist-packages")
try:
    samba = pytest.importorskip("samba", reason="needs python3-samba", exc_type=ImportError)
    from samba import ndr
    from samba.dcerpc import security, xattr
    from samba.security import access_check
finally:
    sys.path.pop()

ROOT = 1
UIDS, GIDS = (1, 2, 3), (11, 12, 13)
USERS = [
    Caller(uid, 99, groups)
    for uid in (*UIDS, 4)
    for count in range(4)
    for groups in itertools.combinations(GIDS, count)
]
NEEDS = {4: sd.READ_DATA, 2: sd.WRITE_DATA | sd.APPEND_DATA, 1: sd.EXECUTE}
MODIFY, READ = 0x13_01BF, 0x12_00A9
_NUMBERS = "nlink rdev size allocated atime_ns mtime_ns generation version data_version"


def user(uid):
    return f"S-1-22-1-{uid}"


def group(gid):
    return f"S-1-22-2-{gid}"


def allows(descriptor, caller, rights):
    """Return the verdict of Samba's access check."""
    try:
        access_check(descriptor, _token(caller), rights)
    except samba.NTSTATUSError:
        return False
    return True


def entries(descriptor):
    return list(sd.entries_of(ndr.ndr_pack(descriptor)))


def as_written(descriptor):
    """Return a packed descriptor in the attribute that Samba would write."""
    value, hashed = xattr.NTACL(), xattr.security_descriptor_hash_v3()
    hashed.sd = ndr.ndr_unpack(security.descriptor, descriptor)
    value.version, value.info = 3, hashed
    return ndr.ndr_pack(value)


def dos_attributes(attributes, created_ns):
    """Return the DOS attributes of a new inode as Samba would write them."""
    value, info = xattr.DOSATTRIB(), xattr.DosInfo5()
    info.valid_flags = xattr.XATTR_DOSINFO_ATTRIB | xattr.XATTR_DOSINFO_CREATE_TIME
    info.attrib = attributes
    info.create_time = samba.unix2nttime(created_ns // 10**9) + created_ns % 10**9 // 100
    value.version, value.info = 5, info
    return ndr.ndr_pack(value)


class Inodes:
    """The calls of `Files` that the gateway's permissions use."""

    def __init__(self, level):
        self.attrs, self.xattrs, self.parents = {}, {}, {}
        self.attributes = self
        clock = SimpleNamespace(time_ns=itertools.count(1).__next__)
        self.client = SimpleNamespace(clock=clock, router=SimpleNamespace(level=lambda: level))

    def change(self, ino, **fields):
        self.attrs[ino] = replace(self.attrs[ino], ctime_ns=self.client.clock.time_ns(), **fields)

    def set_acl(self, ino, value):
        mode = self.attrs[ino].mode & ~0o777 | value.bits
        self.change(ino, mode=mode, acl=acl.encode_access(value))

    async def getattr(self, ino):
        return self.attrs[ino]

    async def setattr(self, ino, *, mode):
        self.change(ino, mode=stat.S_IFMT(self.attrs[ino].mode) | mode)

    async def find_xattr(self, ino, name):
        return self.xattrs.get((ino, name))

    async def getxattr(self, ino, name):
        attr = self.attrs[ino]
        if value := acl.xattr_value(name, attr.mode, attr.acl, attr.default_acl):
            return value
        raise FsError(errno.ENODATA)

    async def setxattr(self, ino, name, value):
        if name == acl.ACCESS:
            self.set_acl(ino, acl.from_xattr(value))
        elif name == acl.DEFAULT:
            self.change(ino, default_acl=acl.encode_default(acl.from_xattr(value)))
        else:
            self.xattrs[ino, name] = value

    async def set_xattrs(self, ino, values):
        for name, value in values.items():
            await self.setxattr(ino, name, value)

    async def opendir(self, ino):
        return ino

    async def readdir(self, handle, cookie):
        later = [ino for ino, parent in self.parents.items() if parent == handle and ino > cookie]
        return [SimpleNamespace(name=b"%d" % ino, ino=ino, cookie=ino) for ino in later]

    async def releasedir(self, handle):
        pass


class Tree(Inodes):
    """The actions of the users of a mount and of a share on the inodes, and their rights."""

    def __init__(self, level=None):
        super().__init__(level or levels.newest())
        self.trustees = Trustees(bytes(16), directory=None)
        self.overlay = WindowsPermissions(self, self.trustees)
        self.create(0, stat.S_IFDIR | 0o777, uid=0)

    def create(self, parent, mode=stat.S_IFREG | 0o666, *, uid=1, gid=11):
        """Create an inode as a mount, NFS and S3 do, under the umask 022."""
        default = self.attrs[parent].default_acl if parent else b""
        mode, stored = acl.inherit(default, mode) if default else (mode & ~0o022, b"")
        ino, now = len(self.attrs) + 1, self.client.clock.time_ns()
        self.attrs[ino] = Attr(
            **dict.fromkeys(_NUMBERS.split(), 1),
            ino=ino,
            mode=mode,
            uid=uid,
            gid=gid,
            btime_ns=now,
            ctime_ns=now,
            acl=stored,
            default_acl=default if stat.S_ISDIR(mode) else b"",
        )
        self.move(ino, parent)
        return ino

    def mkdir(self, parent, **owner):
        return self.create(parent, stat.S_IFDIR | 0o777, **owner)

    def move(self, ino, parent):
        self.parents[ino] = parent
        self.overlay.shown(self.attrs[ino], parent)

    def chmod(self, ino, mode):
        self.change(ino, mode=stat.S_IFMT(self.attrs[ino].mode) | mode)

    def setfacl(self, ino, *, users=(), groups=()):
        """Add named entries, as `setfacl -m` does."""
        now = acl.of_mode(self.attrs[ino].mode, self.attrs[ino].acl)
        users, groups = dict(now.users) | dict(users), dict(now.groups) | dict(groups)
        mask = now.group
        for bits in (*users.values(), *groups.values()):
            mask |= bits
        named = {"users": tuple(sorted(users.items())), "groups": tuple(sorted(groups.items()))}
        self.set_acl(ino, replace(now, mask=mask, **named))

    def read(self, ino):
        """Return the descriptor that Samba sees."""
        value = trio.run(self.overlay.getxattr, ino, SAMBAS, 0)
        inner = ndr.ndr_unpack(xattr.NTACL, value).info  # `access_check` refuses a union's member
        return ndr.ndr_unpack(security.descriptor, ndr.ndr_pack(inner))

    def write(self, ino, listed, control=sd.AUTO_INHERITED):
        """Set an inode's entries, in the attribute that Samba would write."""
        attr = self.attrs[ino]
        packed = sd.encode(self.trustees.user_sid(attr.uid), group(attr.gid), listed, control)
        trio.run(self.overlay.setxattr, ino, SAMBAS, as_written(packed))

    def copy_permissions(self, source, target, edit=list):
        shown = self.read(source)
        self.write(target, edit(entries(shown)), shown.type & (sd.PROTECTED | sd.AUTO_INHERITED))

    def pass_on(self, folder, by):
        """Replace the inherited entries of everything below a folder, as Windows does."""
        for ino in [ino for ino, parent in self.parents.items() if parent == folder]:
            shown, is_directory = self.read(ino), stat.S_ISDIR(self.attrs[ino].mode)
            if shown.type & sd.PROTECTED:
                continue
            assert allows(shown, by, sd.WRITE_DAC)
            new = sd.passed_on(entries(self.read(folder)), to_directory=is_directory)
            own = [entry for entry in entries(shown) if not entry.flags & sd.INHERITED]
            self.write(ino, own + [e._replace(flags=e.flags | sd.INHERITED) for e in new])
            self.pass_on(ino, by)

    def on_mount(self, ino, callers=USERS):
        """Return each user's permission bits on a mount. A directory needs the right to search."""
        attr = self.attrs[ino]
        return {caller: _usable(attr, _posix_bits(attr, caller)) for caller in callers}

    def over_smb(self, ino, callers=USERS):
        """Return the bits that both Samba and the gateway's kernel grant to each user."""
        descriptor, attr, found = self.read(ino), self.in_kernel(ino), {}
        for caller in callers:
            bits = sum(bit for bit, rights in NEEDS.items() if allows(descriptor, caller, rights))
            found[caller] = _usable(attr, bits & _posix_bits(attr, caller))
        return found

    def in_kernel(self, ino):
        """Return the mode and the ACL that the gateway's kernel enforces."""
        attr = self.overlay.shown(self.attrs[ino])
        if not attr.acl or not attr.mode & stat.S_IRWXG:
            return attr
        shown = acl.from_xattr(trio.run(self.overlay.getxattr, ino, acl.ACCESS, 0))
        mode = attr.mode & ~0o077 | shown.bits & 0o077
        return replace(attr, mode=mode, acl=acl.encode_access(shown))


@functools.cache
def _token(caller):
    sids = [sd.EVERYONE, user(caller.uid), *map(group, (caller.gid, *caller.groups))]
    token = security.token()
    token.sids, token.num_sids = [security.dom_sid(sid) for sid in sids], len(sids)
    return token


def _posix_bits(attr, caller):
    bits = (bit for bit in NEEDS if access.permits(attr, caller, bit | stat.S_ISDIR(attr.mode)))
    return sum(bits)


def _usable(attr, bits):
    return bits if bits & access.SEARCH or not stat.S_ISDIR(attr.mode) else 0
