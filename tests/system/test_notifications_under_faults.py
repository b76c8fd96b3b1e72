"""A receiver gets every file of four protocols while gateways, leaders and itself are killed.

`CFS_EVENT_FILES` sets the number of files: by default 200, and 10,000 with `CFS_FULL_SIZE=1`. Each
is written in place, in several pieces, without fsync. In each round, every protocol also replaces
one key several times, and then may delete it.
"""

import contextlib
import ctypes
import json
import os
import signal
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from cfs.core.meta.spreading import SPREAD_XATTR
from tests.guests.gateways import SERVICE, Rig
from tests.guests.network import kill
from tests.system import libnfs
from tests.system.cluster import full, until
from tests.system.event_receiver import contents, look_at
from tests.system.samba import USERS, needs, smbclient

pytestmark = [pytest.mark.acceptance, needs("smbd", "smbclient", "nfs-cp")]

FILES = int(os.environ.get("CFS_EVENT_FILES", full(10_000, 200)))
VICTIMS = ("gateway", "root leader", "receiver", "gateway", "shard leader") * full(2, 1)
SIZES = (2, 900, 5_000, 20_000, 300, 70_000, 40, 3_000, 12_000, 300_000)
VERSIONS = (100, 200, 300)
"""The sizes of a key that is replaced."""
METAS = {"meta1": 7101, "meta2": 7103, "meta3": 7104}
PORT = 8080
NFS_QUIET_S = 5
"""An NFS client that pauses for this long has finished a file, as far as a server can tell."""
RECOVERY_S = 300


class Writer:
    """Writes through one protocol, and repeats what fails."""

    batch = 1

    def __init__(self, rig):
        self.rig = rig
        self.written = 0
        self.interrupted = set()
        """The keys whose writer failed midway, and which may be announced as it left them."""

    def write_all(self, sizes, replaced, *, deletes):
        keys = list(sizes)
        batches = [keys[at : at + self.batch] for at in range(0, len(keys), self.batch)]
        for number, version in enumerate(VERSIONS):
            self.persist(self.replace, replaced, contents(replaced, version))
            for batch in batches[number :: len(VERSIONS)]:
                self.persist(self.write, {key: contents(key, sizes[key]) for key in batch})
                self.written += len(batch)
        if deletes:
            self.persist(self.delete, replaced)

    def persist(self, action, *arguments):
        errors = []

        def attempt():
            try:
                action(*arguments)
            except (OSError, BotoCoreError, ClientError) as error:
                errors.append(error)
                return False
            return True

        until(attempt, seconds=RECOVERY_S, what=lambda: f"{type(self).__name__}: {errors[-1]}")


class S3(Writer):
    def write(self, files):
        for key, data in files.items():
            self.replace(key, data)

    def replace(self, key, data):
        self.rig.s3("put_object", Key=key, Body=data)

    def delete(self, key):
        self.rig.s3("delete_object", Key=key)


class Mount(Writer):
    def write(self, files):
        for key, data in files.items():
            with (self.rig.data / key).open("wb", buffering=0) as file:
                file.write(data[:1])
                if self.written % 100 == 3:
                    time.sleep(3)  # the first byte is committed meanwhile
                file.write(data[1:])

    def replace(self, key, data):
        (self.rig.data / f"{key}.part").write_bytes(data)
        (self.rig.data / f"{key}.part").rename(self.rig.data / key)

    def delete(self, key):
        (self.rig.data / key).unlink()

    def persist(self, action, *arguments):
        action(*arguments)  # a mount hides all of these faults


class Nfs(Writer):
    FLAGS = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_SYNC
    """libnfs ignores the write verifier, so it would not repeat a dead gateway's unstable write."""

    def write_all(self, *arguments, **options):
        with libnfs.Client(SERVICE, "/data", USERS["ann"]) as self.client:
            super().write_all(*arguments, **options)

    def write(self, files):
        for key, data in files.items():
            began, is_repeated = time.monotonic(), key in self.interrupted
            self.interrupted.add(key)
            with self.client.opened(f"/{key}", self.FLAGS) as file:
                for at, piece in ((0, data[:1]), (1, data[1:])):
                    offset, count = ctypes.c_uint64(at), ctypes.c_uint64(len(piece))
                    assert self.client.pwrite(file, offset, count, piece) == len(piece)
            if time.monotonic() - began < NFS_QUIET_S and not is_repeated:
                self.interrupted.remove(key)

    def replace(self, key, data):
        self.client.put(f"/{key}.part", data, self.FLAGS)
        self.client.rename(f"/{key}.part", f"/{key}")

    def delete(self, key):
        with contextlib.suppress(FileNotFoundError):
            self.client.unlink(f"/{key}")


class Smb(Writer):
    batch = full(20, 2)

    def write(self, files):
        try:
            self._run(*(self._put(key, data) for key, data in files.items()))
        except OSError:
            for key, data in list(files.items()):
                found = look_at(self.rig.data / key, key)
                if found == len(data):
                    del files[key]
                elif (self.rig.data / key).exists():
                    self.interrupted.add(key)
            raise

    def replace(self, key, data):
        self._run(self._put(f"{key}.part", data))
        self._run(f"rename {key}.part {key} -f")

    def delete(self, key):
        if (self.rig.data / key).exists():
            self._run(f"del {key}")

    def _put(self, key, data):
        source = self.rig.base / "sources" / key.replace("/", "-")
        source.parent.mkdir(exist_ok=True)
        source.write_bytes(data)
        return f"put {source} {key}"

    def _run(self, *commands):
        done = smbclient(SERVICE, 445, "data", "; ".join(commands) or "pwd", check=False)
        if done.returncode or "NT_STATUS" in done.stdout + done.stderr:
            raise OSError(done.stdout + done.stderr)


class Scene(Rig):
    """Three metadata nodes, two gateways, and a receiver that reads through a mount of its own."""

    def __init__(self, stack, base):
        super().__init__(stack, base)
        for name in list(METAS)[1:]:
            token = self.admin("node", "token", "--role", "meta").strip()
            place = ("--name", name, "--host", self.hub.address, "--port", METAS[name])
            self.cluster.cfs("node", "join", "--token", token, "--dir", self._of(name), *place)
            self._start_meta(name, METAS[name])
        self._await_replicas()
        os.setxattr(self.data, SPREAD_XATTR, b"1")
        url = f"http://{self.hub.address}:{PORT}/"
        self._secret = json.loads(self.admin("s3", "target", "add", "t", url, "--json"))["secret"]
        rule = {
            "QueueArn": "arn:minio:sqs::t:webhook",
            "Events": ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"],
            "Filter": {"Key": {"FilterRules": [{"Name": "suffix", "Value": ".dat"}]}},
        }
        rules = json.dumps({"QueueConfigurations": [rule]})
        self.admin("s3", "bucket", "set", "data", "--notifications", rules)
        self._read_at = self.cluster.second_mount(base / "reader") / "data"
        self._start_receiver()

    def events(self):
        """Return the events of each key, in the order of their arrival."""
        lines = (self.base / "events").read_text().split("\n")[:-1]
        by_key = defaultdict(list)
        for event in sorted(map(json.loads, lines), key=lambda event: event["arrived"]):
            by_key[event["key"]].append(event)
        return by_key

    def aim_at(self, victim):
        """Return functions that kill a process, and that start it again."""
        if victim == "receiver":
            return lambda: kill(self._receiver), self._start_receiver
        if victim == "gateway":
            gateway = self.serving()
            return gateway.kill, gateway.start
        name = self._await_replicas()[0 if victim == "root leader" else 1]

        def restart():
            self._start_meta(name, METAS[name])
            self._await_replicas()

        return lambda: self.cluster.kill(name, signal.SIGKILL), restart

    def _await_replicas(self):
        """Wait until every group has three voters; return the leader of each."""

        def leaders():
            metas = [n for n in self.cluster.status()["nodes"] if n["role"] == "meta"]
            replicas = [
                (group["group"], group["role"], node["name"])
                for node in metas
                if node["heartbeat"] and node["state"] == "in"
                for group in node["heartbeat"]["groups"]
                if group["role"] in ("leader", "follower")
            ]
            found = {group: name for group, role, name in replicas if role == "leader"}
            return len(found) == 3 and len(replicas) == 3 * len(METAS) and found

        return until(leaders, seconds=RECOVERY_S, what="three voters in each group")

    def _of(self, name):
        return self.cluster.state / name

    def _start_receiver(self):
        words = (self._secret, self.hub.address, PORT, self._read_at, self.base / "events")
        self._receiver = self.hub.start(
            sys.executable, "-m", "tests.system.event_receiver", *words, log=self.base / "r.log"
        )
        until(lambda: self.hub.listens(PORT), seconds=120, what="the receiver listens")


def run_round(scene, writers, number, expected):
    """Write one round's files with all writers at once, and kill its victim meanwhile."""
    strike, restart = scene.aim_at(VICTIMS[number])
    count = -(-FILES // (len(writers) * len(VICTIMS)))
    before, futures = sum(writer.written for writer in writers), []
    with ThreadPoolExecutor(len(writers)) as pool:
        for writer in writers:
            folder = f"{type(writer).__name__.lower()}{number}"
            (scene.data / folder).mkdir()
            (scene.data / folder).chmod(0o777)
            sizes = {f"{folder}/{n}.dat": SIZES[n % len(SIZES)] for n in range(count)}
            replaced, deletes = f"{folder}/replaced.dat", bool(number % 2)
            expected |= sizes | {replaced: None if deletes else VERSIONS[-1]}
            work = (scene.hub.call, writer.write_all, sizes, replaced)
            futures.append(pool.submit(*work, deletes=deletes))
        until(
            lambda: (
                sum(w.written for w in writers) - before >= count or any(f.done() for f in futures)
            ),
            seconds=RECOVERY_S,
            what="a quarter of the round's files",
        )
        strike()
        for future in futures:
            future.result()
    restart()


def test_every_file_is_announced_complete_and_in_order(tmp_path):
    with contextlib.ExitStack() as stack:
        scene, expected = Scene(stack, tmp_path), {}
        writers = [kind(scene) for kind in (S3, Mount, Nfs, Smb)]
        for number in range(len(VICTIMS)):
            run_round(scene, writers, number, expected)

        def missing():
            time.sleep(1)
            last = {key: events[-1]["size"] for key, events in scene.events().items()}
            return [key for key, size in expected.items() if last.get(key, -1) != size]

        until(
            lambda: not missing(),
            seconds=RECOVERY_S + FILES / 20,
            what=lambda: f"{missing()[:20]} {scene.admin('s3', 'target', 'list')}",
        )
        (target,) = json.loads(scene.admin("s3", "target", "list", "--json"))
        by_key, interrupted = scene.events(), set().union(*(w.interrupted for w in writers))
        for log in (scene.base / "meta.log", *(gateway.log for gateway in scene.gateways)):
            assert "Traceback" not in log.read_text()

    total = sum(map(len, by_key.values()))
    print(f"{len(expected)} keys, {total} requests, {len(interrupted)} interrupted writes")
    assert target["dropped"] == 0
    assert by_key.keys() == expected.keys()
    assert len(interrupted) <= 2 * len(VICTIMS), "only a write in flight may be interrupted"
    for key, events in by_key.items():
        assert all(event["is_signed"] for event in events)
        sequencers = [event["sequencer"] for event in events]
        assert sequencers == sorted(sequencers), events
        if key.endswith("replaced.dat"):
            check_replaced(events, is_deleted=expected[key] is None)
        else:
            for event in events[-1:] if key in interrupted else events:
                assert event["size"] == event["read"] == expected[key], events


def check_replaced(events, *, is_deleted):
    """Check that versions are announced in order, and that no reader finds an older one."""
    sizes = [event["size"] or float("inf") for event in events]
    assert sizes == sorted(sizes), events
    for event in events:
        later = [size for size in VERSIONS if size >= (event["size"] or 0)]
        allowed = [*later, "No such file or directory"] if is_deleted else later
        assert event["size"] is None or event["read"] in allowed, events
