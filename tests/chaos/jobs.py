"""Everyday jobs that trust locks and lock files, and never call fsync, while clients stall.

Each mount has its own user, who runs git, delivers and reads mail, and adds to counters under four
kinds of lock. A fault begins just after a job has taken its lock. No fault outlasts the grace
period, so every job must succeed, and no result may be lost or repeated.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.chaos.cluster import Cluster
from tests.chaos.machines import Client

STALL_S = 1.0, 40.0
REST_S = 8.0
PAUSE_S = 2.0, 8.0
"""The pause of a user between two jobs of one kind."""
JOB_S = 240.0
USERS, GROUP = (60_001, 60_002), 60_000

_UPDATE = """
for _ in 1 2 3; do
    until {take} 2>/dev/null; do sleep 0.5; done
    echo locked
    n=$(cat counter)
    sleep 0.05
    echo $((n + 1)) > "counter.$1"
    mv -f "counter.$1" counter
    {release}
    echo "result $n"
done
"""
SCRIPTS = {
    "flock": """
        for _ in 1 2 3; do
            flock lock sh -ec '
                n=$(cat counter); echo $((n + 1)) > counter; echo locked; echo "result $n"'
        done
    """,
    "create": _UPDATE.format(take="(set -C; echo $$ > held)", release="rm -f held"),
    "mkdir": _UPDATE.format(take="mkdir held", release="rmdir held"),
    "rename": _UPDATE.format(take='mv lock "held.$1"', release='mv "held.$1" lock'),
    "mail": """
        for n in 1 2 3; do
            { seq 3000; echo "$1.$n"; } > "tmp/$1.$n"
            ln "tmp/$1.$n" "new/$1.$n"
            rm "tmp/$1.$n"
            echo "sent $1.$n"
        done
        for path in $(ls new | head -n 4); do
            mv "new/$path" "cur/$path,$1" 2>/dev/null || continue
            echo locked
            { seq 3000; echo "$path"; } | cmp - "cur/$path,$1"
            echo "result $path"
            rm -f "cur/$path,$1"
        done
    """,
    "git": """
        shared=$PWD
        cd "$HOME"
        [ -d .git ] || git init -q -b main
        for _ in 1 2; do
            if git fetch -q "$shared" main; then git reset -q --hard FETCH_HEAD; fi
            echo "$1" >> log
            git add log
            git commit -q -m "$1"
            echo locked
            if git push -q "$shared" main 2> .git/refusal; then echo "result $1"; exit; fi
            cat .git/refusal
            # The other user may win every time, so only another reason fails the job.
            grep -Eq 'fetch first|non-fast-forward|cannot lock ref' .git/refusal
            sleep 0.5
        done
    """,
}
"""The script that a job runs in the directory of its kind; `$1` is its unique name."""
COUNTERS = ("flock", "create", "mkdir", "rename")
GIT_CONFIG = """
[user]
name = user
email = user@example.com
[safe]
directory = *
[core]
fsync = none
[receive]
autogc = false
"""


class Jobs:
    """Runs the jobs of two users, and checks what they have reported."""

    def __init__(self, cluster: Cluster, seed: int, directory: str) -> None:
        self.failures: list[str] = []
        self.counts: Counter[str] = Counter()
        self._cluster, self._seed, self._directory = cluster, seed, directory
        self._printed: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
        """The values of the `result` and `sent` lines, by kind of job and first word."""
        self._locked = {
            (c.name, kind): threading.Event() for c in cluster.clients for kind in SCRIPTS
        }
        self._stopping = threading.Event()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Start jobs during a block, and wait for the last ones at its end."""
        self._prepare()
        threads = [
            threading.Thread(target=self._repeat, args=(client, user, kind), daemon=True)
            for client, user in zip(self._cluster.clients, USERS, strict=True)
            for kind in SCRIPTS
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stopping.set()
        for thread in threads:
            thread.join(JOB_S + 10)
            assert not thread.is_alive(), "a job cannot be killed"

    def await_lock(self, client: Client, kind: str) -> None:
        """Return when a client's job has just taken its lock, or none has for a long time."""
        locked = self._locked[client.name, kind]
        locked.clear()
        self.counts["faults under a lock"] += locked.wait(2 * PAUSE_S[1])

    def _home(self, user: int) -> Path:
        return self._cluster.base / f"{self._directory}-home{user}"

    def _prepare(self) -> None:
        self._cluster.base.chmod(0o755)
        top = self._cluster.clients[0].mount / self._directory
        for user in USERS:
            self._home(user).mkdir()
            (self._home(user) / ".gitconfig").write_text(GIT_CONFIG)
            os.chown(self._home(user), user, GROUP)
        top.mkdir()
        os.chown(top, USERS[0], GROUP)
        script = f"""
            mkdir mail mail/tmp mail/new mail/cur
            git init -q --bare --shared=group --template= -b main git
            for kind in {" ".join(COUNTERS)}; do
                mkdir $kind; echo 0 > $kind/counter; : > $kind/lock
            done
        """
        with self._start(script, top, USERS[0], "prepare") as process:
            assert not process.wait(JOB_S), process.stdout.read()

    def _start(self, script: str, directory: Path, user: int, name: str) -> subprocess.Popen[str]:
        # The shell changes the directory, because `Popen` would wait for a stalled mount.
        return subprocess.Popen(
            ["/bin/sh", "-ec", f'cd "$2"\n{script}', "job", name, directory],
            cwd="/",
            env={"PATH": os.defpath, "HOME": str(self._home(user))},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            user=user,
            group=GROUP,
            extra_groups=(),
            umask=0o002,
            start_new_session=True,
        )

    def _repeat(self, client: Client, user: int, kind: str) -> None:
        rng, number = random.Random(f"{self._seed}/{client.name}/{kind}"), 0
        while not self._stopping.wait(rng.uniform(*PAUSE_S)):
            number += 1
            if not self._run(client, user, kind, f"{client.name}{number}"):
                return  # it may have left its lock behind

    def _run(self, client: Client, user: int, kind: str, name: str) -> bool:
        began, other_lines = time.monotonic(), []
        directory = client.mount / self._directory / kind
        with self._start(SCRIPTS[kind], directory, user, name) as process:
            limit = threading.Timer(JOB_S, os.killpg, (process.pid, signal.SIGKILL))
            limit.daemon = True
            limit.start()
            for line in process.stdout:
                word, _, value = line.rstrip("\n").partition(" ")
                if word == "locked":
                    self._locked[client.name, kind].set()
                elif word in {"result", "sent"}:
                    self._printed[kind, word].append(value)
                else:
                    other_lines.append(line)
            limit.cancel()
        self.counts[f"{kind} jobs"] += 1
        self.counts["jobs that waited over 10 s"] += time.monotonic() - began > 10
        if process.returncode:
            output = "".join(other_lines)[-500:]
            self.failures.append(f"{kind} job {name} exited with {process.returncode}: {output}")
        return not process.returncode

    @property
    def result_count(self) -> int:
        """The number of increments, pushes and messages that jobs have reported as done."""
        return sum(map(len, self._printed.values()))

    def check(self) -> list[str]:
        """Compare the jobs' reports with the files on every mount; return the differences."""
        wrong = [
            f"no {kind} job had a result" for kind in SCRIPTS if not self._printed[kind, "result"]
        ]
        for client in self._cluster.clients:
            top = client.mount / self._directory
            for kind in COUNTERS:
                seen = [
                    *self._printed[kind, "result"],
                    (top / kind / "counter").read_text().strip(),
                ]
                wrong += _differences(f"{kind} on {client.name}", seen, map(str, range(len(seen))))
            mail = [
                *self._printed["mail", "result"],
                *(p.name for p in (top / "mail/new").iterdir()),
            ]
            wrong += _differences(f"mail on {client.name}", mail, self._printed["mail", "sent"])
            script = "git fsck --no-dangling --no-progress; git log --format=%s main"
            with self._start(script, top / "git", USERS[0], "check") as process:
                commits = process.communicate(timeout=JOB_S)[0].splitlines()
            wrong += _differences(f"git on {client.name}", commits, self._printed["git", "result"])
        return wrong


def _differences(what: str, found: Iterable[str], expected: Iterable[str]) -> list[str]:
    found, expected = Counter(found), Counter(expected)
    if found == expected:
        return []
    return [f"{what}: lacks {list(expected - found)[:9]}, has also {list(found - expected)[:9]}"]


def stall_clients(cluster: Cluster, jobs: Jobs, rng: random.Random, seconds: float) -> Counter[str]:
    """Suspend or isolate one client at a time, for about `seconds`; return the fault counts."""
    faults: Counter[str] = Counter()
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        client, (name, fault) = rng.choice(cluster.clients), rng.choice(_FAULTS)
        length_s = rng.choice((STALL_S[1], rng.uniform(*STALL_S), rng.uniform(STALL_S[0], 8.0)))
        jobs.await_lock(client, rng.choice(list(SCRIPTS)))
        with fault(cluster, client):
            time.sleep(max(STALL_S[0], min(length_s, until - time.monotonic())))
        faults[name] += 1
        time.sleep(REST_S)
    return faults


@contextlib.contextmanager
def _suspended(_cluster: Cluster, client: Client) -> Iterator[None]:
    client.process.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        client.process.signal(signal.SIGCONT)


@contextlib.contextmanager
def _unplugged(cluster: Cluster, client: Client) -> Iterator[None]:
    cluster.wires.link(client.name, up=False)
    try:
        yield
    finally:
        cluster.wires.link(client.name, up=True)


@contextlib.contextmanager
def _deaf(cluster: Cluster, client: Client) -> Iterator[None]:
    """Drop the servers' packets at a client, so that its requests may arrive unanswered."""
    for server in cluster.servers:
        cluster.wires.drop_from(client.name, server.name)
    try:
        yield
    finally:
        cluster.wires.stop_dropping(client.name)


_FAULTS = (
    ("clients stopped", _suspended),
    ("client links down", _unplugged),
    ("one-way cuts", _deaf),
)
