"""The commands for S3 users, groups and policies on a root leader."""

from __future__ import annotations

import json
from functools import partial

import pytest
import trio

from cfs.core import levels
from cfs.core.api.s3 import Access, Key
from cfs.core.api.s3_users import UIDS, Group, Policy, User
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.fs.root.access import disclosure, s3_entries
from tests.unit.fs.root.test_join import first_node

DOCUMENT = '{"Statement": []}'


def story(function):
    """Run a test with a function that sends commands to a new cluster's leader."""

    def test(tmp_path):
        async def main():
            async with first_node(tmp_path) as (_, admin, _):
                await function(admin.admin)

        trio.run(main)

    return test


async def rows(send, kind="users"):
    return {row["name"]: row for row in (await send("s3_user_list"))[kind]}


async def add_key(send, access, user, **more):
    ids = {name: (await rows(send))[user][name] for name in ("uid", "gid")}
    await send(
        "s3_key_import", access=access, secret="s" * 8, user=user, s3_user=True, **ids | more
    )


@story
async def test_keys_end_with_their_user_and_a_namesake_inherits_nothing(send):
    for name in ("ann", "ann", "bob"):
        await send("s3_user_add", name=name, policies=["readwrite"])
    ann = (await rows(send))["ann"]
    for access, user in (("ann", "ann"), ("laptop", "ann"), ("bobs", "bob")):
        await add_key(send, access, user)
    assert list((await send("s3_user_remove", name="ann"))["affected"]) == ["ann", "laptop"]
    assert [key["access"] for key in (await send("s3_key_list"))["keys"]] == ["bobs"]
    await send("s3_user_add", name="ann")
    again = (await rows(send))["ann"]
    assert again["uid"] in UIDS
    assert (again["uid"] != ann["uid"], *again["policies"], *again["keys"]) == (True,)
    with pytest.raises(NotFound, match="no user ann"):
        await add_key(send, "late", "ann", uid=ann["uid"])


@story
async def test_a_change_names_the_keys_whose_rights_it_alters(send):
    for name in ("ann", "bob"):
        await send("s3_user_add", name=name)
        await add_key(send, name, name)
    attach = partial(dict, policies=["p"], group="staff")
    for command, arguments, affected in (
        ("s3_policy_set", {"name": "p", "document": DOCUMENT}, []),
        ("s3_group_add", {"name": "staff", "users": ["ann"]}, []),
        ("s3_policy_attach", attach(attached=True), ["ann"]),
        ("s3_policy_attach", attach(attached=True), []),
        ("s3_policy_set", {"name": "p", "document": '{"Statement":[{}]}'}, ["ann"]),
        ("s3_group_add", {"name": "staff", "users": ["bob"]}, ["bob"]),
        ("s3_group_enable", {"name": "staff", "enabled": False}, ["ann", "bob"]),
        ("s3_group_enable", {"name": "staff", "enabled": True}, ["ann", "bob"]),
        ("s3_group_remove", {"name": "staff", "users": ["ann"]}, ["ann"]),
        ("s3_policy_attach", attach(attached=False), ["bob"]),
        ("s3_user_enable", {"name": "ann", "enabled": False}, ["ann"]),
        ("s3_key_set", {"access": "bob", "policy": DOCUMENT, "valid_s": 60}, ["bob"]),
        ("s3_key_set", {"access": "bob", "enabled": False, "valid_s": 0}, ["bob"]),
        ("s3_policy_remove", {"name": "p"}, []),
    ):
        assert list((await send(command, **arguments))["affected"]) == affected, command
    key = (await send("s3_key_list"))["keys"][1]
    assert (key["policy"], key["enabled"], key["expires_ms"]) == ('{"Statement":[]}', False, 0)
    assert list((await rows(send, "groups"))["staff"]["users"]) == ["bob"]


@story
async def test_no_entry_is_ambiguous_or_names_a_missing_one(send):
    local = {"secret": "s" * 8, "uid": 1001, "gid": 1001}
    await send("s3_key_import", access="camera", user="carl", **local)
    await send("s3_policy_set", name="p", document=DOCUMENT)
    await send("s3_group_add", name="staff")
    await send("s3_user_add", name="ann", uid=1002, policies=["p"], groups=["staff"])
    before = await send("s3_user_list")
    large = json.dumps({"Id": "x" * s3_entries.POLICY_BYTES_MAX})
    for error, command, arguments in (
        (Refused, "s3_user_add", {"name": "ann"}),
        (Refused, "s3_user_add", {"name": "carl"}),
        (Refused, "s3_user_add", {"name": "camera"}),
        (Refused, "s3_user_add", {"name": "new", "uid": 1002}),
        (Refused, "s3_user_add", {"name": "new", "uid": 0}),
        (Refused, "s3_key_import", {"access": "ann", "user": "carl", **local}),
        (Refused, "s3_key_import", {"access": "new", "user": "ann", **local}),
        (Refused, "s3_policy_remove", {"name": "p"}),
        (Refused, "s3_policy_set", {"name": "readonly", "document": DOCUMENT}),
        (Refused, "s3_group_remove", {"name": "staff"}),
        (Malformed, "s3_user_add", {"name": "1001"}),
        (Malformed, "s3_user_add", {"name": "*"}),
        (Malformed, "s3_group_add", {"name": "two\nlines"}),
        (Malformed, "s3_policy_set", {"name": "new", "document": "{"}),
        (Malformed, "s3_policy_set", {"name": "new", "document": large}),
        (Malformed, "s3_policy_attach", {"policies": ["p"], "attached": True}),
        (Malformed, "s3_key_set", {"access": "camera", "valid_s": -1}),
        (NotFound, "s3_user_add", {"name": "new", "policies": ["lost"]}),
        (NotFound, "s3_user_add", {"name": "new", "groups": ["lost"]}),
        (NotFound, "s3_user_add", {"name": "new", "volume": "lost"}),
        (NotFound, "s3_group_add", {"name": "new", "users": ["ann", "lost"]}),
        (NotFound, "s3_group_remove", {"name": "staff", "users": ["ann", "lost"]}),
        (NotFound, "s3_policy_attach", {"policies": ["p"], "attached": False, "group": "staff"}),
        (NotFound, "s3_key_set", {"access": "lost", "enabled": False}),
    ):
        with pytest.raises(error):
            await send(command, **arguments)
    assert await send("s3_user_list") == before
    await send("s3_user_add", name="carl", uid=1001)


def test_a_full_table_refuses_only_growth(monkeypatch):
    def table(count, size=1):
        entries = (Policy(name=str(n), document="x" * size) for n in range(count))
        return Access(policies=tuple(entries))

    monkeypatch.setattr(s3_entries, "ENTRIES_MAX", 2)
    monkeypatch.setattr(s3_entries, "TABLE_BYTES_MAX", 100)
    for small, large in ((table(2), table(3)), (table(1), table(1, 100))):
        s3_entries.check_growth(Access(), small)
        with pytest.raises(Refused, match="limit"):
            s3_entries.check_growth(small, large)
    s3_entries.check_growth(table(4, 100), table(3, 100))


def test_a_gateway_without_volumes_learns_nothing_of_their_users():
    def table(*volumes):
        kinds = {"users": User, "groups": Group, "policies": Policy}
        return Access(
            **{f: tuple(k(name="n", volume=v) for v in volumes) for f, k in kinds.items()}
        )

    assert disclosure._default_access(table(0, 1)) == table(0)


def test_no_gateway_gets_a_key_whose_limits_its_level_would_ignore():
    ids = {"access": "a", "secret": "s", "user": "u", "uid": 1, "gid": 1}
    assert levels.needed(Key(**ids)) == levels.OLDEST
    for limit in ({"s3_user": True}, {"policy": "{}"}, {"enabled": False}, {"expires_ms": 1}):
        table = Access(keys=(Key(**ids), Key(**ids, **limit)), users=(User(name="u"),))
        assert disclosure.within_level(table, levels.S3_USERS) == table
        assert disclosure.within_level(table, levels.S3_USERS - 1) == Access(keys=table.keys[:1])
