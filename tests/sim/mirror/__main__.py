"""Run stories of one machine: `python -m tests.sim.mirror FIRST LAST`."""

import sys

from tests.sim.mirror.story import failure, tiny_pieces

with tiny_pieces():
    seeds = range(int(sys.argv[1]), int(sys.argv[-1]) + 1)
    failures = [text for seed in seeds if (text := failure(seed))]
sys.stdout.write("\n\n".join([*failures, f"{len(failures)} of {len(seeds)} seeds failed\n"]))
sys.exit(bool(failures))
