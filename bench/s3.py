"""Compares the S3 gateway with a mount on the same cluster, or with other S3 servers.

    python -m bench.s3 --state STATE --mount MOUNT [--rounds 48] [--scale 1]
    python -m bench.s3 --state STATE --systems cfs,release,minio [--rounds 3] [--scale 1] [--idle 8]

`bench.s3_rows` has the comparison of servers. In the comparison with a mount, a gateway of its own
serves S3, and the clients cost as little as they can on either side. An object is durable when its
PUT has answered; files are written as programs do, synced where the row says so.

Rates are medians. A ratio is the mean of those of the rounds, with its standard error: the speed of
a machine drifts, but little between the two sides of one round. A round leaves 768 MiB on the disk.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import signal
import socket
import statistics
import subprocess
import sys
import time
from pathlib import Path

from bench import s3_rows, s3_servers
from bench.mounts import CFS, Cfs, run, until
from bench.run import machine
from bench.s3_client import MIB, Bucket, at_once, send
from bench.tables import paired_ratio
from cfs.cli.commands.up import free_port

LARGE_MIB = 256
SMALL_BYTES = 8192
SMALL_EACH = 250
AT_ONCE = 8
ROUNDS = 48
"""Default number of rounds, which cuts a ratio's error from about 10 % to 1.4 %."""
SERVER_ROUNDS, IDLE_S = 3, 8
SMALL_EVERY = 4
"""Small objects take longer, so they are measured only once in this many rounds."""


@contextlib.contextmanager
def gateway(state):
    """Start an S3 gateway, and yield a new bucket."""
    directory, admin = state / "gateway", state / "admin"
    if not directory.exists():
        token = run(*CFS, "node", "token", "--dir", admin, "--role", "gateway").strip()
        run(*CFS, "node", "join", "--dir", directory, "--name", "bench", "--token", token)
    key = json.loads(run(*CFS, "s3", "key", "create", "--dir", admin, "--json"))
    port = free_port()
    words = [*CFS, "serve", "gateway", "--dir", str(directory), "--s3", f"127.0.0.1:{port}"]
    with (directory / "output").open("w") as output:
        process = subprocess.Popen(words, stdout=output, stderr=output)

    def listens():
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", port))

    try:
        until(listens, "the gateway did not listen")
        bucket = Bucket(port, f"bench-{os.getpid()}", key["access"], key["secret"])
        send([bucket.request("PUT")])
        yield bucket
    finally:
        process.terminate()
        process.wait()


def write(paths, bodies, synced):
    for path, body in zip(paths, bodies, strict=True):
        fd = os.open(path, os.O_CREAT | os.O_WRONLY, 0o644)
        view = memoryview(body)
        for at in range(0, len(body), MIB):
            os.write(fd, view[at : at + MIB])
        if synced:
            os.fsync(fd)
        os.close(fd)


def read(paths, length):
    block = bytearray(MIB)
    for path in paths:
        with path.open("rb", buffering=0) as file:
            assert sum(iter(lambda: file.readinto(block), 0)) == length


def drop_caches():
    Path("/proc/sys/vm/drop_caches").write_text("3\n")


def timed(amount, function, *arguments):
    began = time.perf_counter()
    function(*arguments)
    return amount / (time.perf_counter() - began)


def large_round(bucket, directory, number):
    """Measure large PUT and GET rates, through S3 and through the mount."""
    seeded = random.Random(number)
    large = LARGE_MIB * MIB

    def files(name):
        return [directory / name]

    def in_turn(*sides):
        """Time the S3 and mount variants, alternating which goes first in each round."""
        pair = [0.0, 0.0]
        for side in (0, 1) if number % 2 else (1, 0):
            drop_caches()
            pair[side] = timed(large / 1e6, *sides[side])
        return pair

    rates = {}
    body, other = (b"".join(seeded.randbytes(MIB) for _ in range(LARGE_MIB)) for _ in range(2))
    rates["PUT of 256 MiB (MB/s)"] = in_turn(
        (send, [bucket.request("PUT", f"{number}-put", body)]),
        (write, files(f"{number}-file"), [other], True),
    )
    rates["GET of 256 MiB (MB/s)"] = in_turn(
        (send, [bucket.request("GET", f"{number}-file", size=large)]),
        (read, files(f"{number}-put"), large),
    )
    return rates


def small_round(bucket, directory, number, scale):
    """Measure small PUT and GET rates, through S3 and through the mount."""
    seeded = random.Random(f"small {number}")
    rates = {}
    count = max(1, int(SMALL_EACH * scale))
    bodies = [[seeded.randbytes(SMALL_BYTES) for _ in range(count)] for _ in range(AT_ONCE)]
    total = AT_ONCE * count

    def names(kind):
        return [[f"{number}-{kind}-{n}/{i}" for i in range(count)] for n in range(AT_ONCE)]

    def paths(kind):
        per_client = [[directory / name for name in part] for part in names(kind)]
        for part in per_client:
            part[0].parent.mkdir(exist_ok=True)
        return per_client

    puts = [
        [bucket.request("PUT", name, body) for name, body in zip(*part, strict=True)]
        for part in zip(names("object"), bodies, strict=True)
    ]
    by_s3 = total / at_once(send, puts)
    again = [[seeded.randbytes(SMALL_BYTES) for _ in range(count)] for _ in range(AT_ONCE)]
    by_mount = total / at_once(write, paths("plain"), again, [False] * AT_ONCE)
    rates["PUT of 8 KiB, 8 at once (/s)"] = (by_s3, by_mount)
    again = [[seeded.randbytes(SMALL_BYTES) for _ in range(count)] for _ in range(AT_ONCE)]
    synced = total / at_once(write, paths("synced"), again, [True] * AT_ONCE)
    rates["the same, files synced (/s)"] = (by_s3, synced)
    drop_caches()
    lengths = [SMALL_BYTES] * AT_ONCE
    gets = [[bucket.request("GET", n, size=SMALL_BYTES) for n in part] for part in names("plain")]
    rates["GET of 8 KiB, 8 at once (/s)"] = (
        total / at_once(send, gets),
        total / at_once(read, paths("object"), lengths),
    )
    return rates


def beside_mount(options):
    cluster = Cfs(options.state, options.mount)
    try:
        mount = cluster.start()
        with gateway(cluster.state.absolute()) as bucket:
            directory = mount / bucket.name
            rounds = [large_round(bucket, directory, n) for n in range(options.rounds)]
            for number in range(0, options.rounds, SMALL_EVERY):
                rounds[number] |= small_round(bucket, directory, number, options.scale)
    finally:
        cluster.stop()
    print("| row | by S3 | through the mount | ratio |\n| :--- | ---: | ---: | ---: |")
    for row in rounds[0]:
        pairs = [rates[row] for rates in rounds if row in rates]
        by_s3, by_mount = map(statistics.median, zip(*pairs, strict=True))
        mean, error = paired_ratio(pairs)
        print(f"| {row} | {by_s3:.0f} | {by_mount:.0f} | {mean:.2f} ± {error:.2f} |")


def beside_servers(options):
    """Print the tables; return a message if a server failed."""
    servers = [s3_servers.server(name, options.state) for name in options.systems.split(",")]
    versions = {server.label: server.version() for server in servers}
    if len(versions) < len(servers):
        return "--systems names a system twice: remove one"
    s3_servers.leave_network()
    runs, failures = s3_rows.run_rounds(servers, options)
    if runs:
        (options.state / "bench" / "s3.json").write_text(json.dumps(runs))
        print(f"{machine()} Rounds: {options.rounds}, at scale {options.scale:g}.\n")
        print("".join(f"* {label}: {versions[label]}\n" for label in runs))
        print(s3_rows.report(runs))
    return "\n".join(f"{label} failed: {why}" for label, why in failures.items()) or None


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--state", type=Path, default=Path(".state"))
    other_side = parser.add_mutually_exclusive_group()
    other_side.add_argument("--mount", type=Path, default=Path("mnt"))
    other_side.add_argument(
        "--systems",
        help=f"servers to compare with the first: cfs, release, {', '.join(s3_servers.PEERS)}, "
        "a commit or the path of a checkout",
    )
    parser.add_argument("--rounds", type=int, help=f"{ROUNDS}, or {SERVER_ROUNDS} with --systems")
    parser.add_argument(
        "--scale",
        type=float,
        default=1.0,
        help="scales the number of small objects and, with --systems, the size of large ones",
    )
    parser.add_argument("--idle", type=float, help=f"seconds to watch an idle server: {IDLE_S}")
    options = parser.parse_args()
    if any(n is not None and n <= 0 for n in (options.rounds, options.scale, options.idle)):
        parser.error("--rounds, --scale and --idle must be above 0")
    if options.idle and not options.systems:
        parser.error("--idle needs --systems")
    options.rounds = options.rounds or (SERVER_ROUNDS if options.systems else ROUNDS)
    options.idle = options.idle or IDLE_S
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    return beside_servers(options) if options.systems else beside_mount(options)


if __name__ == "__main__":
    sys.exit(main())
