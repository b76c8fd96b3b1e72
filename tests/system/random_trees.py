"""Seeded random trees with every attribute that a restore has to bring back, and damage to them."""

import hashlib
import os
import shutil
import stat
import struct

from tests.system.cluster import run

BLOCK = 4096
OWNERS = (0, 51001, 51002)
ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
UNDEFINED_ID = 0xFFFFFFFF


def grow(top, rng, count):
    """Create `count` entries below a new directory, some of which are hard links to others."""
    top.mkdir()
    directories, files = [top], []
    for number in range(count):
        name = rng.choice(("n", "two words ", "ü", os.fsdecode(b"\xff"), ".")) + str(number)
        path = rng.choice(directories) / name
        kind = rng.choice("dddfffsslllpcy")
        if kind == "d":
            path.mkdir()
            directories.append(path)
        elif kind == "l" and files:
            os.link(rng.choice(files), path, follow_symlinks=False)
        else:
            _create(path, kind, rng)
            files.append(path)
    for path in (*files, *directories):
        decorate(path, rng)


def _create(path, kind, rng):
    if kind == "p":
        os.mkfifo(path)
    elif kind == "c":
        os.mknod(path, stat.S_IFCHR, os.makedev(240, rng.randrange(200)))
    elif kind == "y":
        path.symlink_to(f"../nowhere{rng.randrange(9)}")
    elif kind == "s":
        with path.open("wb") as file:
            blocks = rng.choice((8, 600))
            for block in rng.sample(range(blocks), 3):
                os.pwrite(file.fileno(), rng.randbytes(BLOCK), block * BLOCK)
            file.truncate(blocks * BLOCK)
    else:
        path.write_bytes(rng.randbytes(rng.choice((0, 10, 20_000, 150_000))))


def decorate(path, rng):
    """Set a random owner, mode, ACLs, extended attributes and times on an entry."""
    mode = path.lstat().st_mode
    os.lchown(path, rng.choice(OWNERS), rng.choice(OWNERS))
    if rng.random() < 0.3:
        os.setxattr(path, "trusted.t", rng.randbytes(5), follow_symlinks=False)
    if not stat.S_ISLNK(mode):
        path.chmod(rng.randrange(0o10000))
        if rng.random() < 0.4:
            os.setxattr(path, ACCESS, _acl(rng))
    if stat.S_ISDIR(mode) and rng.random() < 0.4:
        os.setxattr(path, DEFAULT, _acl(rng))
    if (stat.S_ISDIR(mode) or stat.S_ISREG(mode)) and rng.random() < 0.5:
        os.setxattr(path, f"user.{rng.randrange(3)}", rng.randbytes(rng.choice((0, 3000))))
    os.utime(path, ns=(0, rng.randrange(1 << 60)), follow_symlinks=False)


def _acl(rng):
    """Encode an ACL with a named user and a named group, as the kernel takes it."""
    entries = (
        (1, UNDEFINED_ID),
        (2, 51003),
        (4, UNDEFINED_ID),
        (8, 51004),
        (16, UNDEFINED_ID),
        (32, UNDEFINED_ID),
    )
    packed = (struct.pack("<HHI", tag, rng.randrange(8), qualifier) for tag, qualifier in entries)
    return struct.pack("<I", 2) + b"".join(packed)


def damage(top, rng, count):
    """Make random changes to a directory tree, for a restore to undo."""
    for number in range(count):
        paths = sorted(top.rglob("*"))
        if not paths:
            return
        path = rng.choice(paths)
        mode = path.lstat().st_mode
        directories = [p for p in paths if stat.S_ISDIR(p.lstat().st_mode)]
        new = rng.choice([top, *(d for d in directories if not d.is_relative_to(path))])
        new /= f"new{number}"
        action = rng.choice(("remove", "retype", "move", "decorate", "write", "link", "create"))
        if action in {"remove", "retype"}:
            (shutil.rmtree if stat.S_ISDIR(mode) else os.unlink)(path)
            if action == "retype":
                (path.touch if stat.S_ISDIR(mode) else path.mkdir)()
        elif action == "move":
            path.rename(new)
        elif action == "write" and stat.S_ISREG(mode):
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), rng.randbytes(9000), rng.randrange(40_000))
        elif action == "link" and not stat.S_ISDIR(mode):
            os.link(path, new, follow_symlinks=False)
        elif action == "create":
            _create(new, "f", rng)
        else:
            decorate(path, rng)


def describe(top, *, directory_times=True):
    """Return everything about a tree, its top included, that a restore has to bring back."""
    run("sync", "--file-system", top)
    seen, first_names = {}, {}
    for path in (top, *sorted(top.rglob("*"))):
        info, inside = path.lstat(), str(path.relative_to(top))
        names = os.listxattr(path, follow_symlinks=False)
        timed = directory_times or not stat.S_ISDIR(info.st_mode)
        seen[inside] = {
            "mode": oct(info.st_mode),
            "owner": (info.st_uid, info.st_gid),
            "size": info.st_size,
            "links": info.st_nlink,
            "device": info.st_rdev,
            "mtime": info.st_mtime_ns if timed else None,
            "xattrs": {name: os.getxattr(path, name, follow_symlinks=False) for name in names},
            "first name": first_names.setdefault(info.st_ino, inside),
            "content": _content(path, info),
        }
    return seen


def _content(path, info):
    if not stat.S_ISREG(info.st_mode):
        return os.readlink(path) if stat.S_ISLNK(info.st_mode) else None  # noqa: PTH115
    with path.open("rb", buffering=0) as file:
        digest = hashlib.sha256(file.read()).hexdigest()
        offsets = range(0, info.st_size, BLOCK)
        return digest, [at for at in offsets if os.lseek(file.fileno(), at, os.SEEK_HOLE) != at]
