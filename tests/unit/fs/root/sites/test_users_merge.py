"""A failback gives no S3 user a right that either site has withdrawn."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from cfs.core.api.s3 import Access, Key
from cfs.core.api.s3_users import Group, Policy, User, active_users
from cfs.fs.root.sites import users_merge
from cfs.fs.root.sites.settings import Baseline, merge_access

ANN = User(name="ann", uid=7, groups=("staff",), policies=("own",))
BOB = User(name="bob", uid=8, policies=("readonly",))


def key_of(user, access="", **more):
    ids = {"user": user.name, "uid": user.uid, "gid": 0, "s3_user": True}
    return Key(access=access or user.name, secret="s", **ids | more)


START = Access(
    keys=(key_of(ANN), key_of(BOB)),
    users=(ANN, BOB),
    groups=(Group(name="staff", policies=("shared",)), Group(name="spare")),
    policies=tuple(Policy(name=name, document=name) for name in ("own", "shared", "unused")),
)
BASE = Baseline(
    term=2, keys=("ann", "bob"), buckets=(), records=(), rights=users_merge.digests(START)
)


def edit(table, field, name, **changes):
    """Change the entry with a name, or remove it if there are no changes."""
    entries = []
    for entry in getattr(table, field):
        if (entry.access if field == "keys" else entry.name) != name:
            entries.append(entry)
        elif changes:
            entries.append(replace(entry, **changes))
    return replace(table, **{field: tuple(entries)})


def add(table, field, entry):
    return replace(table, **{field: (*getattr(table, field), entry)})


def rights(table, access="ann"):
    """Return the documents that apply to a key; None if it does not work."""
    key = next((key for key in table.keys if key.access == access and key.enabled), None)
    holder = key and active_users(table).get((0, key.user))
    return {*holder.documents.values(), key.policy, key.secret} if holder else None


DENYING = add(START, "policies", Policy(name="denial", document="deny"))
WITHDRAWALS = {
    "remove the user": (edit(edit(START, "users", "ann"), "keys", "ann"), lambda _: False),
    "disable the user": (edit(START, "users", "ann", enabled=False), lambda _: False),
    "disable the key": (edit(START, "keys", "ann", enabled=False), lambda _: False),
    "limit the key": (edit(START, "keys", "ann", policy="limit"), lambda has: "limit" in has),
    "replace the secret": (edit(START, "keys", "ann", secret="new"), lambda has: "s" not in has),
    "detach": (edit(START, "users", "ann", policies=()), lambda has: "own" not in has),
    "leave": (edit(START, "users", "ann", groups=()), lambda has: "shared" not in has),
    "detach from the group": (
        edit(START, "groups", "staff", policies=()),
        lambda has: "shared" not in has,
    ),
    "narrow": (edit(START, "policies", "shared", document="less"), lambda has: "shared" not in has),
    "attach a new Deny": (
        edit(DENYING, "groups", "staff", policies=("denial", "shared")),
        lambda has: "deny" in has or "shared" not in has,  # unless Ann has left the group
    ),
    "attach an old Deny": (
        edit(START, "users", "ann", policies=("own", "unused")),
        lambda has: "unused" in has,
    ),
}
"""The table after each, and a test of the rights that a key may still have."""
OTHERS = {
    "nothing": START,
    "change the user": edit(START, "users", "ann", groups=("spare", "staff")),
    "change the key": edit(START, "keys", "ann", expires_ms=5),
    "change the group": edit(START, "groups", "staff", policies=("readonly", "shared")),
    "remove the unused policy": edit(START, "policies", "unused"),
    "add a namesake of the Deny": add(START, "policies", Policy(name="denial", document="other")),
}


@pytest.mark.parametrize("merge", [True, False])
def test_a_withdrawal_of_either_site_outlasts_every_change_of_the_other(merge):
    others = OTHERS | {name: table for name, (table, _) in WITHDRAWALS.items()}
    for (name, (table, is_safe)), other in itertools.product(WITHDRAWALS.items(), others):
        for theirs, ours in ((table, others[other]), (others[other], table)):
            outcome = merge_access(BASE, theirs, ours, merge=merge)
            has = rights(outcome.access)
            assert has is None or is_safe(has), (name, other)
            assert rights(outcome.access, "bob") == rights(START, "bob")
            if other == "nothing":
                assert (has, outcome.listed) == (rights(table), [])
            elif has is None and rights(theirs) and rights(ours):
                assert any("disabled" in change.reason for change in outcome.listed)


def test_independent_changes_of_both_sites_add_up():
    carl = User(name="carl", uid=9, groups=("staff",))
    theirs = add(add(START, "users", carl), "keys", key_of(carl))
    ours = edit(START, "users", "bob", groups=("staff",), policies=())
    outcome = merge_access(BASE, theirs, ours, merge=True)
    assert rights(outcome.access, "carl") == rights(outcome.access, "bob") == {"shared", "", "s"}
    assert not outcome.listed
    unmerged = merge_access(BASE, theirs, ours, merge=False)
    assert unmerged.access == ours
    assert {change.path for change in unmerged.listed} == {b"s3-user:carl", b"s3-key:carl"}


def test_a_new_key_ends_with_a_user_that_the_other_site_has_removed():
    removed = edit(edit(START, "users", "ann"), "keys", "ann")
    added = add(START, "keys", key_of(ANN, "late"))
    for other in (removed, add(removed, "users", replace(ANN, created_ms=1))):
        for theirs, ours in ((other, added), (added, other)):
            merged = merge_access(BASE, theirs, ours, merge=True).access
            assert [key.access for key in merged.keys] == ["bob"]


def test_a_name_that_the_sites_have_given_to_different_users_serves_only_ours():
    carl = User(name="carl", uid=9)
    with_user = add(add(START, "users", carl), "keys", key_of(carl, "of-user"))
    with_key = add(START, "keys", key_of(carl, "local", uid=10, s3_user=False))
    merged = merge_access(BASE, with_user, with_key, merge=True).access
    assert (0, "carl") not in active_users(merged)
    merged = merge_access(BASE, with_key, with_user, merge=True).access
    assert [key.access for key in merged.keys if not key.enabled] == ["local"]


def test_nothing_of_an_unknown_volume_is_added():
    theirs = add(add(START, "users", replace(BOB, volume=3)), "groups", Group(name="g", volume=3))
    assert merge_access(BASE, theirs, START, merge=True).access == START
    assert merge_access(BASE, theirs, START, merge=True, volumes={3}).access == theirs
