"""Block devices that behave like hard disks: loop devices on files of a small FUSE file system.

Each has one head, which serves reads and writes as they arrive. It moves 200 MB a second, and
needs 10 ms to reach a position, unless that passes by sooner. A real disk reorders its queue, so
this model is on the slow side. Long writes of zeroes are timed but not stored.
"""

import errno
import multiprocessing
import os
import stat
import subprocess
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyfuse3
import trio

BYTES_PER_S = 200e6
SEEK_S = 0.01
_ZEROES = bytes(1 << 20)
_FIRST_INODE = 2


class _Images(pyfuse3.Operations):
    """Serves image number N as the file N."""

    def __init__(self, images, seeks, busy_s):
        super().__init__()
        self._descriptors = [os.open(image, os.O_RDWR) for image in images]
        self._at, self._free_at = [0] * len(images), [0.0] * len(images)
        self._seeks, self._busy_s = seeks, busy_s

    async def getattr(self, inode, _context=None):
        entry = pyfuse3.EntryAttributes()
        entry.st_ino, entry.st_mode = inode, stat.S_IFDIR | 0o700
        if inode >= _FIRST_INODE:
            entry.st_mode = stat.S_IFREG | 0o600
            entry.st_size = os.fstat(self._descriptors[inode - _FIRST_INODE]).st_size
        return entry

    async def lookup(self, _parent, name, _context=None):
        if not name.isdigit():
            raise pyfuse3.FUSEError(errno.ENOENT)
        return await self.getattr(int(name) + _FIRST_INODE)

    async def open(self, inode, _flags, _context):
        return pyfuse3.FileInfo(fh=inode - _FIRST_INODE)

    async def read(self, disk, offset, length):
        done = self._move(disk, offset, length)
        data = os.pread(self._descriptors[disk], length, offset)
        await trio.sleep_until(done)
        return data

    async def write(self, disk, offset, data):
        done = self._move(disk, offset, len(data))
        if len(data) < len(_ZEROES) // 8 or not _ZEROES.startswith(data):
            os.pwrite(self._descriptors[disk], data, offset)
        await trio.sleep_until(done)
        return len(data)

    async def fsync(self, _disk, _data_only):
        pass

    def _move(self, disk, offset, length):
        """Queue a transfer, and return when it ends."""
        gap_s = (offset - self._at[disk]) / BYTES_PER_S
        is_seek = not 0 <= gap_s < SEEK_S
        seconds = (SEEK_S if is_seek else gap_s) + length / BYTES_PER_S
        self._at[disk] = offset + length
        self._seeks[disk] += is_seek
        self._busy_s[disk] += seconds
        self._free_at[disk] = max(self._free_at[disk], trio.current_time()) + seconds
        return self._free_at[disk]


def _serve(mountpoint, *arguments):
    pyfuse3.init(_Images(*arguments), str(mountpoint))
    trio.run(pyfuse3.main, 1, 400)


def run(*words):
    done = subprocess.run(list(map(str, words)), check=True, stdout=subprocess.PIPE, text=True)
    return done.stdout.strip()


def new_image(image, size=64 << 30):
    """Make an empty ext4 in a sparse file."""
    with image.open("wb") as file:
        file.truncate(size)
    journal = f"size={min(128, size >> 24)}"
    run("mkfs.ext4", "-qb4096", "-N", 65536, "-J", journal, "-E", "lazy_journal_init=1", image)
    return image


@contextmanager
def mounted(image, path, *loop_options):
    """Mount the ext4 in a file."""
    path.mkdir(exist_ok=True)
    device = run("losetup", "--find", "--show", *loop_options, image)
    try:
        run("mount", "-o", "noatime,noinit_itable,no_prefetch_block_bitmaps", device, path)
        try:
            yield path
        finally:
            run("umount", path)
    finally:
        run("losetup", "--detach", device)


class HardDisks:
    """The file systems of some images, mounted at `paths`, and the work of their heads."""

    def __init__(self, images):
        self._images, self._undo = images, ExitStack()
        self._context = multiprocessing.get_context("spawn")
        self.seeks = self._context.RawArray("q", len(images))
        self.busy_s = self._context.RawArray("d", len(images))
        self.paths = []

    def __enter__(self):
        with ExitStack() as undo:
            (top := self._images[0].with_suffix(".fuse")).mkdir(exist_ok=True)
            arguments = top, self._images, self.seeks, self.busy_s
            server = self._context.Process(target=_serve, args=arguments)
            server.start()
            self._pid = server.pid
            undo.callback(server.join)
            undo.callback(server.kill)
            while not top.is_mount():
                assert server.is_alive()
                time.sleep(0.1)
            undo.callback(run, "umount", "--lazy", top)
            for number, image in enumerate(self._images):
                mount = mounted(top / str(number), image.with_suffix(""), "--direct-io=on")
                self.paths.append(undo.enter_context(mount))
            self._undo = undo.pop_all()
        return self

    def cpu_s(self):
        """Return the CPU time of the model's process, which omits that of the loop devices."""
        fields = Path(f"/proc/{self._pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def __exit__(self, *_error):
        self._undo.close()
