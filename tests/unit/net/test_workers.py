"""The status of background workers, and the list of a process's workers."""

import ast
from functools import partial
from pathlib import Path

import trio
from trio.testing import MockClock

import cfs
from cfs.core.errors import Refused
from cfs.fs.root.cluster.health import conditions
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker, Workers

PART_OF_AN_ATTEMPT = {"site_state_not_fetched", "site_keepalive_failed"}
"""The loops whose failure makes the attempt of another worker fail, which reports it."""
UPGRADE_AGENT = {"upgrade_poll_failed", "upgrade_step_failed"}
"""The agent is no member of the cluster. The upgrade job reports one that makes no progress."""


def loop(worker, broken, interval_s=10):
    async def step():
        if worker in broken:
            raise Refused("disk full")

    return partial(run_periodically, step, interval_s, worker=worker, failure_event="failed")


def simulate(story):
    trio.run(story, clock=MockClock(autojump_threshold=0))


def test_a_worker_is_a_problem_only_while_it_keeps_failing():
    async def story():
        workers = Workers("m1")
        workers.adopt()
        shards = [Worker("trash", subject=f"shard {n}") for n in range(3)]
        rare, known = Worker("replicas"), Worker("index", has_problem=True)
        broken = {shards[1], rare, known}
        async with trio.open_nursery() as nursery:
            for worker in (*shards, known):
                nursery.start_soon(loop(worker, broken))
            nursery.start_soon(loop(rare, broken, 3600))
            await trio.sleep(55)
            assert {w.name: w.failing_s for w in workers.statuses()} == {
                "trash": 55,
                "index": 55,
                "replicas": 0,
            }
            assert not conditions.failing_workers(workers.statuses())
            await trio.sleep(10)
            (problem,) = conditions.failing_workers(workers.statuses())
            assert problem.startswith("worker trash on m1 has been failing for ")
            assert "(shard 1: disk full)" in problem
            broken.clear()
            await trio.sleep(10)
            assert not conditions.failing_workers(workers.statuses())
            nursery.cancel_scope.cancel()
        assert not workers.statuses()

    simulate(story)


def test_processes_in_one_simulator_keep_their_own_workers():
    lists = {name: Workers(name) for name in ("a", "b")}

    async def process(name):
        lists[name].adopt()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(loop(Worker(f"of-{name}"), ()))

    async def story():
        async with trio.open_nursery() as nursery:
            for name in lists:
                nursery.start_soon(process, name)
            await trio.sleep(1)
            seen = [(w.node, w.name) for workers in lists.values() for w in workers.statuses()]
            assert seen == [("a", "of-a"), ("b", "of-b")]
            nursery.cancel_scope.cancel()

    simulate(story)


def test_every_loop_that_tolerates_errors_has_a_status():
    silent = set()
    for path in Path(cfs.__file__).parent.rglob("*.py"):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if "run_periodically" in text else ():
            options = {option.arg: option.value for option in getattr(node, "keywords", ())}
            if "failure_event" in options and "worker" not in options:
                silent.add(ast.literal_eval(options["failure_event"]))
    assert silent == PART_OF_AN_ATTEMPT | UPGRADE_AGENT
