"""One client writes over a slow or failing link, while another uses the same directories.

    python -m tests.sim.slow_links [NAME...] [drawn:SEED...]

The two never change the same name or file, so every acknowledged change must be stored.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import random
import sys
from collections.abc import Iterator
from typing import Any

import trio

from cfs.core.api.quota import TREE
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.meta.leases.recalls import RECALL_S_MAX
from tests.sim import stage
from tests.sim.command import run_all
from tests.sim.run import Options
from tests.sim.stage import Mount

SCRIPT_S = 600.0
MBIT = 125_000
THROTTLED = 8000
GRACE_S = 10
WAIT_S_MAX = 12.0
"""The longest wait for a client whose link has been slow since before it began to write."""


class Scene(stage.Scene):
    """A laptop and an office machine that share two directories."""

    def __init__(self, cluster: Any) -> None:
        super().__init__(cluster)
        self.rng = random.Random(cluster.network.rng.random())
        self.directories: dict[str, int] = {}
        self.expected: dict[str, bytes] = {}
        """The contents of every file, by path."""

    async def prepare(self, rate: float) -> None:
        await self.configure(lock_grace_s=GRACE_S)
        self.office = await self.mount(wait_s=math.inf)
        self.laptop = await self.mount(wait_s=math.inf)
        for name in "scans", "other":
            made = await self.office.mkdir(ROOT_INO, name.encode(), 0o777)
            self.directories[f"/{name}"] = made.ino
        await self.office.sync()
        self.limit(rate)

    def limit(self, rate: float) -> None:
        self.cluster.network.limit_uplink(self.laptop.machine.name, rate)

    async def write(self, mount: Mount, path: str, size: int) -> None:
        self.expected[path] = data = self.rng.randbytes(size)
        await mount.write_file(path, data)

    async def remove(self, mount: Mount, path: str) -> None:
        del self.expected[path]
        await mount.unlink(*self._entry(path))

    async def rename(self, mount: Mount, path: str, new_path: str) -> None:
        self.expected[new_path] = self.expected.pop(path)
        await mount.rename(*self._entry(path), *self._entry(new_path))

    def _entry(self, path: str) -> tuple[int, bytes]:
        directory, _, name = path.rpartition("/")
        return self.directories[directory], name.encode()

    async def move_in(self, count: int, size: int) -> None:
        """Write files on the laptop as `mv` does, which sets the times of each."""
        for number in range(count):
            await self.write(self.laptop, f"/scans/{number}", size)
            await self.laptop.setattr((await self.laptop.walk(f"/scans/{number}")).ino, mtime_ns=1)

    async def check(self) -> None:
        """Require that neither client has lost anything, and that a new one reads it all."""
        for mount in self.laptop, self.office:
            assert await self.outcome(mount.sync()) == "ok", "acknowledged changes were lost"
        reader = await self.mount()
        found = {
            f"{directory}/{entry.name.decode()}"
            for directory in self.directories
            for entry in await reader.list_directory(directory)
        }
        assert found == self.expected.keys(), f"differing names: {found ^ self.expected.keys()}"
        for path, data in self.expected.items():
            assert await reader.read_file(path) == data, f"{path} has other contents"


@contextlib.contextmanager
def _prompt(action: str) -> Iterator[None]:
    began = trio.current_time()
    yield
    took_s = trio.current_time() - began
    assert took_s < WAIT_S_MAX, f"{action} took {took_s:.0f} s"


async def small_files_are_moved_in(scene: Scene) -> None:
    """The slow link must delay the writer, and not the client that creates one more file."""
    await scene.prepare(MBIT)
    moving = scene.begin(scene.move_in(300, 16_000))
    await trio.sleep(5)
    with _prompt("a create"):
        await scene.write(scene.office, "/scans/note", 5)
    assert await moving.outcome() == "ok"
    await scene.check()


async def a_large_file_is_watched(scene: Scene) -> None:
    """A reader waits only for the dirty data that the link can carry in a few seconds."""
    await scene.prepare(2 * MBIT)
    copying = scene.begin(scene.write(scene.laptop, "/scans/video", 8 << 20))
    for _ in range(2):
        await trio.sleep(3)
        with _prompt("a stat"):
            await scene.office.walk("/scans/video")
    assert await copying.outcome() == "ok"
    await scene.check()


async def new_data_follows_an_empty_image(scene: Scene) -> None:
    """Zeros are stored without using the link, and so say nothing about its speed."""
    await scene.prepare(MBIT)
    scene.expected["/scans/image"] = bytes(16 << 20)
    await scene.laptop.write_file("/scans/image", scene.expected["/scans/image"], sync=True)
    copying = scene.begin(scene.write(scene.laptop, "/scans/video", 3 << 20))
    await trio.sleep(5)
    held = scene.laptop.client.buffer.used
    assert 0 < held < 2 << 20, f"{held} bytes are acknowledged, but not stored"
    assert await copying.outcome() == "ok"
    await scene.check()


async def a_stored_file_is_copied_again(scene: Scene) -> None:
    """The small backlog must not split its chunks, which would then be uploaded."""
    await scene.prepare(math.inf)
    await scene.write(scene.laptop, "/other/first", 12 << 20)
    await scene.laptop.sync()
    scene.limit(MBIT)
    await trio.sleep(5)
    before = scene.laptop.client.uploads.sent_bytes()
    scene.expected["/scans/copy"] = data = scene.expected["/other/first"]
    await scene.laptop.write_file("/scans/copy", data, sync=True)
    sent = scene.laptop.client.uploads.sent_bytes() - before
    assert sent < 1 << 20, f"{sent} bytes of a duplicate were uploaded"
    await scene.check()


async def the_link_slows_down_under_a_full_queue(scene: Scene) -> None:
    """The laptop keeps its leases, although a single request outlasts the grace period."""
    await scene.prepare(math.inf)
    await scene.write(scene.laptop, "/other/first", 4 << 20)
    await scene.laptop.sync()
    scene.limit(MBIT / 2)
    await scene.move_in(150, 16_000)
    await trio.sleep(1)
    names = {entry.name for entry in await scene.office.list_directory("/scans")}
    assert len(names) == 150, f"the office sees {len(names)} files"
    await scene.write(scene.office, "/scans/note", 5)
    await scene.check()


async def _move_in_time(scene: Scene, count: int) -> None:
    """Throttle the link to 64 kbit/s, and store files in little more than the time they need."""
    scene.limit(THROTTLED)
    limit_s = 1.2 * count * 16_000 / THROTTLED + 30  # a probe takes 16 s
    with trio.move_on_after(limit_s) as scope:
        await scene.move_in(count, 16_000)
        await scene.laptop.sync()
    assert not scope.cancelled_caught, f"{count} files were not stored in {limit_s:.0f} s"
    await scene.check()


async def a_throttled_link_sends_everything_once(scene: Scene) -> None:
    """One small file outlasts the keepalive, and the work before the first probe takes a minute."""
    await scene.prepare(THROTTLED)
    await _move_in_time(scene, 30)


async def one_request_takes_two_minutes(scene: Scene) -> None:
    """The link was fast when it was measured. The session is not parked, and repeats nothing."""
    await scene.prepare(math.inf)
    await scene.write(scene.laptop, "/other/first", 4 << 20)
    await scene.laptop.sync()
    await _move_in_time(scene, 70)


async def a_large_upload_outlasts_the_grace_period(scene: Scene) -> None:
    """The link was fast when it was measured, and a minute passes without a commit."""
    await scene.prepare(math.inf)
    await scene.write(scene.laptop, "/other/first", 4 << 20)
    await scene.laptop.sync()
    scene.limit(MBIT / 2)
    await scene.write(scene.laptop, "/scans/video", 3 << 20)
    began = trio.current_time()
    assert (await scene.office.walk("/scans/video")).size == 3 << 20, "its lease was revoked"
    assert trio.current_time() - began > 2 * RECALL_S_MAX
    await scene.check()


async def the_storage_nodes_are_out_of_reach(scene: Scene) -> None:
    """The laptop renews, and stores small files. It loses a large one's lease only to a waiter."""
    await scene.prepare(math.inf)
    links = [(scene.laptop.machine.name, node.name) for node in scene.cluster.storages()]
    for link in links:
        scene.cluster.network.block(*link)
    for name in "read", "wanted briefly":
        await scene.write(scene.laptop, f"/scans/{name}", 200_000)
    file = scene.laptop.client.inodes.file((await scene.laptop.walk("/scans/wanted briefly")).ino)

    async def keep_storing() -> None:
        for number in range(40):
            await scene.write(scene.laptop, f"/other/{number}", 100)
            await trio.sleep(2)

    storing = scene.begin(keep_storing())
    await trio.sleep(1)
    with trio.move_on_after(3):
        await scene.office.getattr(file.ino)
    began = trio.current_time()
    with trio.move_on_after(RECALL_S_MAX + 10) as scope:
        await scene.office.walk("/scans/read")
    assert not scope.cancelled_caught, "the laptop keeps a file that it cannot store"
    assert trio.current_time() - began >= RECALL_S_MAX
    assert await storing.outcome() == "ok"
    assert not file.suspect, "a lease was revoked although no client waited for it"
    for link in links:
        scene.cluster.network.unblock(*link)
    await scene.check()


async def the_storage_nodes_are_down(scene: Scene) -> None:
    """No client can store anything, so a reader must wait instead of seeing the old file."""
    await scene.prepare(math.inf)
    others = [*scene.cluster.metas(), scene.laptop.machine, scene.office.machine]
    links = [(a.name, b.name) for a in others for b in scene.cluster.storages()]
    links += [link[::-1] for link in links]
    for link in links:
        scene.cluster.network.block(*link)
    await scene.write(scene.laptop, "/scans/read", 200_000)
    await trio.sleep(1)
    reading = scene.begin(scene.office.walk("/scans/read"))
    await trio.sleep(3 * RECALL_S_MAX)
    for link in links:
        scene.cluster.network.unblock(*link)
    assert await reading.outcome() == "ok"
    assert reading.result.size == 200_000, "its lease was revoked"
    await scene.check()


async def the_laptop_returns_to_a_changed_directory(scene: Scene) -> None:
    """It has lost its delegation, and the shard has had another leader since."""
    await scene.prepare(MBIT)
    await scene.move_in(10, 16_000)
    with scene.cut_off(scene.laptop.machine):
        await scene.write(scene.office, "/scans/draft", 5)
        await scene.rename(scene.office, "/scans/draft", "/scans/note")
        await scene.elect(scene.followers()[0])
    await scene.check()


async def a_dead_reader_keeps_quota(scene: Scene) -> None:
    """The reports name its session where the space counts, until that session is ended."""
    await scene.prepare(math.inf)
    command, session = scene.cluster.operator.command, scene.laptop.client.session.id
    for path, ino in scene.directories.items():
        await command("quota_set", kind=TREE, id=ino, name=path, bytes=1 << 20)
    await trio.sleep(5)
    await scene.write(scene.office, "/scans/input", 300_000)
    await scene.laptop.open((await scene.laptop.walk("/scans/input")).ino, os.O_RDONLY)
    await trio.sleep(3)

    async def named() -> list[list[tuple[int, int]]]:
        replies = (
            *(await command("quota_list"))["quotas"],
            await command("quota_check"),
            await command("explain", path="/scans"),
        )
        return [[(u["session"], u["bytes"]) for u in r.get("silent_sessions", ())] for r in replies]

    async def problems() -> str:
        return " ".join((await scene.cluster.root_server().status.build()).problems)

    scene.laptop.machine.cut_power(None)
    await trio.sleep(75)
    assert not any(await named()), "a file that has a name is reported"
    await scene.remove(scene.office, "/scans/input")
    await trio.sleep(15)
    kept = [(session, 300_000)]
    assert await named() == [kept, [], kept, kept], f"the reports name {await named()}"
    assert f"--end {session}" in await problems()
    await command("session_end", session=session)
    await trio.sleep(5)
    assert not any(await named())
    assert "--end" not in await problems()
    assert (await command("quota_list"))["quotas"][0]["bytes"] == 0


# --- drawn histories


async def _work(scene: Scene, mount: Mount, steps: int, pause_s: float) -> None:
    """Create, rename and remove the mount's own files, and look at the other's."""
    rng, own = random.Random(scene.rng.random()), []
    for step in range(steps):
        directory = rng.choice(("/scans", "/scans", "/other"))
        path, kind = f"{directory}/{mount.machine.name}.{step}", rng.random()
        if kind < 0.6 or not own:
            await scene.write(mount, path, rng.choice((0, 300, 16_000, 16_000, 16_000, 100_000)))
            own.append(path)
        elif kind < 0.75:
            await scene.rename(mount, own.pop(rng.randrange(len(own))), path)
            own.append(path)
        elif kind < 0.85:
            await scene.remove(mount, own.pop(rng.randrange(len(own))))
        elif mount is scene.office:
            await _look(mount, directory, rng)
        await trio.sleep(pause_s * rng.random())


async def _look(mount: Mount, directory: str, rng: random.Random) -> None:
    entries = await mount.list_directory(directory)
    for entry in rng.sample(entries, min(3, len(entries))):
        try:
            await mount.read_file(f"{directory}/{entry.name.decode()}")
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise


async def _disturb(scene: Scene) -> None:
    """Change the link's rate, cut it for longer than the grace period, and change the leader."""
    rng = scene.rng
    for _ in range(rng.randrange(4)):
        await trio.sleep(rng.choice((0.1, 1.0, 5.0)) * rng.random())
        kind = rng.random()
        if kind < 0.4:
            scene.limit(rng.choice((0.25, 1, 20)) * MBIT)
        elif kind < 0.8:
            with scene.cut_off(scene.laptop.machine):
                await trio.sleep(GRACE_S + 6)
        else:
            await scene.elect(rng.choice(scene.followers()))


async def drawn(scene: Scene) -> None:
    """Both clients work at random while the link changes."""
    await scene.prepare(scene.rng.choice((0.5, 1, 4, 1000)) * MBIT)
    calls = (
        scene.begin(_work(scene, scene.laptop, 200, scene.rng.choice((0.002, 0.05)))),
        scene.begin(_work(scene, scene.office, 20, 2.0)),
        scene.begin(_disturb(scene)),
    )
    outcomes = [await call.outcome() for call in calls]
    assert set(outcomes) == {"ok"}, f"the laptop and the office ended with {outcomes[:2]}"
    await scene.check()


SCRIPTS = (
    small_files_are_moved_in,
    a_large_file_is_watched,
    new_data_follows_an_empty_image,
    a_stored_file_is_copied_again,
    the_link_slows_down_under_a_full_queue,
    a_throttled_link_sends_everything_once,
    one_request_takes_two_minutes,
    a_large_upload_outlasts_the_grace_period,
    the_storage_nodes_are_out_of_reach,
    the_storage_nodes_are_down,
    the_laptop_returns_to_a_changed_directory,
    a_dead_reader_keeps_quota,
)


def main() -> bool:
    """Run the named scripts, or all that are not drawn; return whether one has failed."""
    names = sys.argv[1:] or [script.__name__ for script in SCRIPTS]
    jobs = [
        Options(seed=int(seed or 1), script=f"slow_links.{name}")
        for name, _, seed in (name.partition(":") for name in names)
    ]
    has_failed = False
    for name, report in zip(names, run_all(jobs), strict=True):
        print("failed:" if report.violations else "held:", name, *report.violations, flush=True)
        has_failed |= bool(report.violations)
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
