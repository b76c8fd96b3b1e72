"""Concurrent requests of a gateway share a costly step instead of repeating it."""

import trio
from trio.testing import wait_all_tasks_blocked

from cfs.core.api.meta import Caller
from cfs.core.api.s3 import Key
from cfs.core.api.volumes import Volumes
from cfs.fs.gateway.nfs import groups
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.net.tasks import run_all


def test_nfs_calls_look_up_the_groups_of_each_user_once(monkeypatch):
    asked, table = [], groups.Groups()
    monkeypatch.setattr(groups, "_groups_of", lambda uid: asked.append(uid) or [uid + 1000])

    async def call(uid):
        caller = await table.complete(Caller(uid, uid, tuple(range(groups.FULL))))
        assert caller.groups[-1] == uid + 1000

    trio.run(run_all, call, [1, 2] * 8)
    assert sorted(asked) == [1, 2]


def test_s3_requests_look_up_the_groups_of_each_user_once():
    asked = []

    async def look_up(key):
        asked.append(key.uid)
        await wait_all_tasks_blocked()
        return (key.uid + 1000,)

    async def request(uid):
        key = Key(access=f"key{uid}", secret="secret", user=str(uid), uid=uid, gid=uid)
        assert (await table.current(key)).groups == (uid + 1000,)

    table = AccessTable(None, look_up)
    trio.run(run_all, request, [1, 2] * 8)
    assert sorted(asked) == [1, 2]


def test_requests_for_an_unknown_volume_share_the_next_fetch_of_the_table():
    fetches = []

    async def fetch():
        fetches.append(None)
        await wait_all_tasks_blocked()
        return Volumes(epoch=1, volumes=())

    trio.run(run_all, ServedVolumes(fetch).learn, [[1]] * 16)
    assert len(fetches) in {1, 2}  # a fetch that has begun may be too old for a later request
