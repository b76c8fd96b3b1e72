"""Write and sync files, then log on another disk which contents must survive a crash.

Run as a program: python -m tests.system.recorder DIRECTORY LOG SEED. It runs until an operation
fails, as one will when the cluster is killed. LOG gets `begin PATH` before a file is changed and
`done PATH SIZE SHA256` after it is synced. A file whose last line is `done` must have exactly those
contents. A file that was begun again must still start with them, or have been replaced.
"""

import hashlib
import os
import random
import sys
from pathlib import Path

FILES_MAX = 100_000
FOLDER_FILES = 25
SIZES = (0, 10, 3000, 15_000, 17_000, 100_000, 400_000, 2_500_000)
WEIGHTS = (1, 4, 12, 6, 4, 6, 4, 1)


def main():
    directory, log, seed = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])
    rng = random.Random(seed)
    lines = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    contents: dict[Path, bytes] = {}
    for number in range(FILES_MAX):
        folder = directory / str(number // FOLDER_FILES)
        folder.mkdir(parents=True, exist_ok=True)
        content = rng.randbytes(rng.choices(SIZES, WEIGHTS)[0])
        kind = rng.choices(("plain", "renamed", "appended", "replaced"), (5, 3, 2, 1))[0]
        path = folder / f"{number}-{kind}"
        if kind in {"appended", "replaced"} and contents:
            path = rng.choice(list(contents)[-30:])
        _log(lines, f"begin {path.relative_to(directory)}")
        if kind == "appended":
            content = contents.get(path, b"") + content
        _store(path, content, kind, contents.get(path, b""))
        contents[path] = content
        digest = hashlib.sha256(content).hexdigest()
        _log(lines, f"done {path.relative_to(directory)} {len(content)} {digest}")


def _store(path, content, kind, before):
    written = path.with_name("temporary") if kind in {"renamed", "replaced"} else path
    if kind == "appended":
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        content = content[len(before) :]
    else:
        fd = os.open(written, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    try:
        view = memoryview(content)
        while view:
            view = view[os.write(fd, view) :]
        os.fsync(fd)
    finally:
        os.close(fd)
    if written != path:
        written.rename(path)
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def _log(lines, text):
    os.write(lines, f"{text}\n".encode())


def check(directory, log):
    """Verify files against the log of synced writes kept before a crash; return their number."""
    promised: dict[str, tuple[int, str]] = {}
    begun = set()
    for line in log.read_text().splitlines():
        word, path, *rest = line.split()
        if word == "begin":
            begun.add(path)
        elif rest[1:]:
            begun.discard(path)
            promised[path] = (int(rest[0]), rest[1])
    for path, (size, digest) in promised.items():
        content = (directory / path).read_bytes()
        if path in begun:
            assert "-" in path
            if hashlib.sha256(content[:size]).hexdigest() == digest:
                continue
            # the file was being replaced, and its new contents were not logged yet
            assert content, f"{path} was being changed and is empty"
            continue
        assert len(content) == size, f"{path} has {len(content)} bytes, {size} were synced"
        assert hashlib.sha256(content).hexdigest() == digest, f"{path} has other bytes"
    return len(promised)


def read_all(directory):
    """Read every file below a directory, raising any error; return the file count."""
    count = 0

    def failed(error):
        raise error

    for folder, _, names in os.walk(directory, onerror=failed):
        for name in names:
            path = Path(folder) / name
            assert len(path.read_bytes()) == path.stat().st_size
            count += 1
    return count


if __name__ == "__main__":
    main()
