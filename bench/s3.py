"""Compares the throughput of the S3 gateway and a mount on the same cluster.

    python -m bench.s3 --state STATE --mount MOUNT [--rounds 48] [--scale 1]

A gateway of its own serves S3. The clients cost as little as they can on either side: addresses are
signed beforehand, and bodies are sent and read as blocks. An object is durable when its PUT has
answered; files are written as programs do, synced where the row says so.

Rates are medians. A ratio is the mean of those of the rounds, with its standard error: the speed of
a machine drifts, but little between the two sides of one round. A round leaves 768 MiB on the disk.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import multiprocessing
import os
import random
import socket
import statistics
import subprocess
import sys
import time
from pathlib import Path
from urllib.parse import urlsplit

import boto3
from botocore.config import Config

from bench.mounts import CFS, Cfs, run, until
from bench.tables import paired_ratio
from cfs.cli.commands.up import free_port

MIB = 1 << 20
LARGE_MIB = 256
SMALL_BYTES = 8192
SMALL_EACH = 250
AT_ONCE = 8
ROUNDS = 48
"""Default number of rounds, which cuts a ratio's error from about 10 % to 1.4 %."""
SMALL_EVERY = 4
"""Small objects take longer, so they are measured only once in this many rounds."""


@contextlib.contextmanager
def gateway(state):
    """Start an S3 gateway, and yield a boto3 client for presigning URLs."""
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
        yield boto3.client(
            "s3",
            endpoint_url=f"http://127.0.0.1:{port}",
            region_name="us-east-1",
            aws_access_key_id=key["access"],
            aws_secret_access_key=key["secret"],
            config=Config(signature_version="s3v4"),
        )
    finally:
        process.terminate()
        process.wait()


def request(connection, method, url, body=b""):
    """Stream one HTTP request and its response, and return the response length."""
    parts = urlsplit(url)
    connection.putrequest(method, f"{parts.path}?{parts.query}", skip_accept_encoding=True)
    if method == "PUT":
        connection.putheader("Content-Length", str(len(body)))
    connection.endheaders()
    view = memoryview(body)
    for at in range(0, len(body), MIB):
        connection.send(view[at : at + MIB])
    answer = connection.getresponse()
    length, block = 0, bytearray(MIB)
    while count := answer.readinto(block):
        length += count
    assert answer.status == 200, answer.status
    return length


def put(urls, bodies):
    """Put objects one after the other on one connection."""
    connection = http.client.HTTPConnection(urlsplit(urls[0]).netloc)
    for url, body in zip(urls, bodies, strict=True):
        request(connection, "PUT", url, body)


def get(urls, length):
    connection = http.client.HTTPConnection(urlsplit(urls[0]).netloc)
    for url in urls:
        assert request(connection, "GET", url) == length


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


def at_once(function, *arguments):
    """Time a function in `AT_ONCE` concurrent processes, excluding their startup."""
    gate = multiprocessing.Barrier(AT_ONCE + 1)

    def work(number):
        mine = [part[number] for part in arguments]
        gate.wait()
        function(*mine)

    context = multiprocessing.get_context("fork")
    processes = [context.Process(target=work, args=(n,)) for n in range(AT_ONCE)]
    for process in processes:
        process.start()
    gate.wait()
    began = time.perf_counter()
    for process in processes:
        process.join()
    assert not any(process.exitcode for process in processes)
    return time.perf_counter() - began


def large_round(url, directory, number):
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
        (put, [url("put_object", f"{number}-put")], [body]),
        (write, files(f"{number}-file"), [other], True),
    )
    rates["GET of 256 MiB (MB/s)"] = in_turn(
        (get, [url("get_object", f"{number}-file")], large), (read, files(f"{number}-put"), large)
    )
    return rates


def small_round(url, directory, number, scale):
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

    urls = [[url("put_object", name) for name in part] for part in names("object")]
    by_s3 = total / at_once(put, urls, bodies)
    again = [[seeded.randbytes(SMALL_BYTES) for _ in range(count)] for _ in range(AT_ONCE)]
    by_mount = total / at_once(write, paths("plain"), again, [False] * AT_ONCE)
    rates["PUT of 8 KiB, 8 at once (/s)"] = (by_s3, by_mount)
    again = [[seeded.randbytes(SMALL_BYTES) for _ in range(count)] for _ in range(AT_ONCE)]
    synced = total / at_once(write, paths("synced"), again, [True] * AT_ONCE)
    rates["the same, files synced (/s)"] = (by_s3, synced)
    drop_caches()
    lengths = [SMALL_BYTES] * AT_ONCE
    urls = [[url("get_object", name) for name in part] for part in names("plain")]
    rates["GET of 8 KiB, 8 at once (/s)"] = (
        total / at_once(get, urls, lengths),
        total / at_once(read, paths("object"), lengths),
    )
    return rates


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--state", type=Path, default=Path(".state"))
    parser.add_argument("--mount", type=Path, default=Path("mnt"))
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--scale", type=float, default=1.0, help="scales the small object count")
    options = parser.parse_args()
    cluster = Cfs(options.state, options.mount)
    try:
        mount = cluster.start()
        with gateway(cluster.state.absolute()) as s3:
            bucket = f"bench-{os.getpid()}"
            s3.create_bucket(Bucket=bucket)

            def url(call, name):
                where = {"Bucket": bucket, "Key": name}
                return s3.generate_presigned_url(call, where, ExpiresIn=7200)

            rounds = [large_round(url, mount / bucket, n) for n in range(options.rounds)]
            for number in range(0, options.rounds, SMALL_EVERY):
                rounds[number] |= small_round(url, mount / bucket, number, options.scale)
    finally:
        cluster.stop()
    print("| row | by S3 | through the mount | ratio |\n| :--- | ---: | ---: | ---: |")
    for row in rounds[0]:
        pairs = [rates[row] for rates in rounds if row in rates]
        by_s3, by_mount = map(statistics.median, zip(*pairs, strict=True))
        mean, error = paired_ratio(pairs)
        print(f"| {row} | {by_s3:.0f} | {by_mount:.0f} | {mean:.2f} ± {error:.2f} |")


if __name__ == "__main__":
    sys.exit(main())
