"""One of two processes that race on the same paths from different mounts.

Run as a program: python -m tests.system.racer append|create|chaos MOUNT NUMBER SIZE. Errors that a
race explains, such as EEXIST and ENOENT, are expected; any other is fatal.
"""

import os
import random
import sys
import time
from pathlib import Path

NAMES = 12
COLLISIONS = (FileExistsError, FileNotFoundError, IsADirectoryError, NotADirectoryError)
NOT_EMPTY = 39


def line(number, index):
    return f"{number} {index} " + "x" * (index % 60)


def append(mount, number, size):
    for index in range(size):
        with (mount / "appended").open("ab", buffering=0) as file:
            file.write(line(number, index).encode() + b"\n")


def create(mount, number, size):
    """Create files with O_EXCL in a race with another process; print those that succeeded."""
    folder = mount / "exclusive"
    folder.mkdir(exist_ok=True)
    for index in range(size):
        try:
            with (folder / f"n{index}").open("x") as file:
                file.write(str(number))
        except FileExistsError:
            continue
        print(f"n{index}")


def chaos(mount, number, size):
    folder = mount / "chaos"
    folder.mkdir(exist_ok=True)
    rng = random.Random(number)
    ends = time.monotonic() + size
    done = 0
    while time.monotonic() < ends:
        done += 1
        path, other = (folder / f"n{rng.randrange(NAMES)}" for _ in range(2))
        try:
            _act(rng, path, other, number)
        except COLLISIONS:
            continue
        except OSError as error:
            # for example, a rename into itself or over a non-empty directory
            if error.errno not in {22, NOT_EMPTY, 16, 1, 40}:
                raise
    print(done)


def _act(rng, path, other, number):
    match rng.randrange(10):
        case 0 | 1:
            path.write_bytes(b"%d" % number * rng.randrange(40_000))
        case 2:
            path.unlink()
        case 3 | 4:
            path.rename(other)
        case 5:
            os.link(path, other)
        case 6:
            path.mkdir()
            (path / "inside").touch()
        case 7:
            path.rmdir()
        case 8:
            (path / "inside").rename(other)
        case 9:
            path.chmod(rng.choice((0o600, 0o755)))


def attributes(path):
    """Return the attributes that must match on both mounts; st_dev differs per mount."""
    info = path.lstat()
    return (
        info.st_mode,
        info.st_ino,
        info.st_nlink,
        info.st_uid,
        info.st_gid,
        info.st_size,
        info.st_mtime_ns,
        info.st_ctime_ns,
    )


def tree(folder):
    """Return the attributes and contents of everything below a directory."""
    entries = {}
    for path in sorted(folder.rglob("*")):
        status = path.lstat()
        content = path.read_bytes() if path.is_file() else sorted(p.name for p in path.iterdir())
        assert path.is_dir() or len(content) == status.st_size
        entries[str(path.relative_to(folder))] = (attributes(path), content)
    return entries


def main():
    action, mount, number, size = sys.argv[1:]
    {"append": append, "create": create, "chaos": chaos}[action](
        Path(mount), int(number), int(size)
    )


if __name__ == "__main__":
    main()
