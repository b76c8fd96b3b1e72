"""Runs `python -m tests.sim.isolation probe KIND...` or `... fuzz SEED... [--requests N]`."""

from __future__ import annotations

import argparse
import faulthandler
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from tests.sim.cluster import Cluster, Shape
from tests.sim.engine import simulate
from tests.sim.isolation import fuzzer, probes
from tests.sim.isolation.scene import Scene
from tests.sim.run import tracing


def run(work: Callable[[Scene], Awaitable[str]], seed: int, metas: int) -> None:
    async def main(clock: Any) -> None:
        shape = Shape(metas=metas, shards=2, groups=4)
        scene = Scene(
            Cluster(seed=str(seed), shape=shape, clock=clock, trace=tracing(clock, show=False))
        )
        async with trio.open_nursery() as nursery:
            await scene.start(nursery)
            print(await work(scene), flush=True)
            nursery.cancel_scope.cancel()

    simulate(main, seed)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("what", choices=("probe", "fuzz"))
    parser.add_argument("names", nargs="+", help=f"seeds, or some of {', '.join(probes.KINDS)}")
    parser.add_argument("--requests", type=int, default=2000)
    parser.add_argument("--metas", type=int, default=1)
    options = parser.parse_args()
    faulthandler.enable()
    if options.what == "probe":
        run(partial(probes.probe, kinds=options.names), 1, options.metas)
    else:
        for number in map(int, options.names):
            run(partial(fuzzer.fuzz, seed=number, count=options.requests), number, options.metas)
