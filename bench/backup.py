"""Compares `cfs backup` with restic, on the same tree and the same SeaweedFS bucket.

    python -m bench.backup [--files 5000] [--mib 512] [--rounds 3]

Both back up a tree on CFS, back it up again after ten changes, and restore it into a new cluster;
restic goes through a fresh mount. For reference, restic also works on a copy on the local disk.
CPU time is that of the command, the cluster and its mount. Figures are medians. Needs root, restic
and `make seaweedfs`.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import shutil
import statistics
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from bench.mounts import CFS
from tests.buckets.independent import seaweedfs
from tests.system.cluster import cfs, run
from tests.system.conftest import running

MIB = 1 << 20
SMALL_BYTES = 4096
CLUSTER = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
TIMEOUT_S = 3600


def write_tree(top, files, mib):
    """Write small files and one large one, all incompressible."""
    rng = random.Random(1)
    for number in range(files):
        path = top / str(number // 100) / str(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(SMALL_BYTES))
    with (top / "large").open("wb") as file:
        for _ in range(mib):
            file.write(rng.randbytes(MIB))


def change_ten(top, files):
    """Overwrite ten small files that are spread over the tree."""
    for number in (files * tenth // 10 for tenth in range(10)):
        data = random.Random(f"changed {number}").randbytes(SMALL_BYTES)
        (top / str(number // 100) / str(number)).write_bytes(data)


def cpu_s(cluster):
    """Return the CPU seconds of all finished commands and of a cluster's processes."""
    ticks = 0
    for pid in cluster._processes() if cluster else ():  # noqa: SLF001
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return sum(os.times()[2:4]) + ticks / os.sysconf("SC_CLK_TCK")


def one_round(base, options, timed):
    """Measure every step once for each program."""
    local = base / "tree"
    write_tree(local, options.files, options.mib)
    with seaweedfs(base / "s3") as s3:
        place = (f"s3://{s3.bucket}/cfs", *s3.options(base))

        def ours(cluster, verb, *words):
            run(*CFS, "backup", verb, *place, *words, "--dir", cluster.state, timeout=TIMEOUT_S)

        def restic(name, *words, cwd=None):
            environment = {
                "AWS_ACCESS_KEY_ID": s3.key_id,
                "AWS_SECRET_ACCESS_KEY": s3.secret,
                "RESTIC_REPOSITORY": f"s3:{s3.endpoint}/{s3.bucket}/{name}",
                "RESTIC_PASSWORD": "benchmark",
                "HOME": str(base),
                "PATH": os.environ["PATH"],
            }
            run("restic", *words, env=environment, cwd=cwd, timeout=TIMEOUT_S)

        restic("mount", "init")
        restic("local", "init")
        with running(base / "old", *CLUSTER) as old:
            run("cp", "-rT", local, old.mount, timeout=TIMEOUT_S)
            for step in ("first backup", "ten changes"):
                for top in (local, old.mount) if step == "ten changes" else ():
                    change_ten(top, options.files)
                cfs("umount", old.mount)
                old.up()
                with timed(step, "cfs backup", old):
                    ours(old, "create")
                with timed(step, "restic on CFS", old):
                    restic("mount", "backup", ".", cwd=old.mount)
                with timed(step, "restic on a local disk", None):
                    restic("local", "backup", ".", cwd=local)
            key = shutil.copy(old.state / "meta1" / "master.key", base)
        with running(base / "ours", *CLUSTER) as new:
            cfs("umount", new.mount)
            with timed("restore", "cfs backup", new):
                ours(new, "restore", "--master-key", key)
            new.up()
            run("diff", "-r", local, new.mount, timeout=TIMEOUT_S)
        with running(base / "theirs", *CLUSTER) as new, timed("restore", "restic on CFS", new):
            restic("mount", "restore", "latest", "--target", new.mount)
            cfs("sync", new.mount)
        with timed("restore", "restic on a local disk", None):
            restic("local", "restore", "latest", "--target", base / "restored")
            run("sync", "-f", base / "restored", timeout=TIMEOUT_S)


def main():
    """Run the benchmark and print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in {"files": 5000, "mib": 512, "rounds": 3}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    samples = defaultdict(list)

    @contextlib.contextmanager
    def timed(step, program, cluster):
        cpu, began = cpu_s(cluster), time.monotonic()
        yield
        samples[step, program].append((time.monotonic() - began, cpu_s(cluster) - cpu))
        print(f"{step}, {program}: {samples[step, program][-1][0]:.1f} s", flush=True)

    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory(prefix="cfs-bench-") as base:
            os.environ["XDG_STATE_HOME"] = base
            one_round(Path(base), options, timed)
    mib = options.mib + options.files * SMALL_BYTES / MIB
    print("| Step | Program | Seconds | MiB/s | CPU seconds |\n|---|---|---|---|---|")
    for (step, program), rounds in samples.items():
        seconds, cpu = map(statistics.median, zip(*rounds, strict=True))
        rate = "" if step == "ten changes" else f"{mib / seconds:.0f}"
        print(f"| {step} | {program} | {seconds:.1f} | {rate} | {cpu:.1f} |")


if __name__ == "__main__":
    main()
