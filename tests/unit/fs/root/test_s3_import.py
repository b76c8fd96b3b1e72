"""The root leader replaces the users and keys that came from a MinIO, and nothing else."""

import pytest
from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.s3 import Access, Key
from cfs.core.api.s3_users import UIDS, Group, Policy, User, active_users
from cfs.core.errors import Refused
from cfs.fs.gateway.s3.auth.users import names_of
from cfs.fs.root.access import s3_entries
from cfs.fs.root.access.s3_import import Import
from tests.unit.fs.root.fakes import SeededEntropy


def key(access, user="", uid=0, **more):
    fields = {"secret": "s" * 8, "user": user or access, "uid": uid, "gid": uid, "s3_user": True}
    return Key(access=access, **fields | more)


ROOT = key("admin", uid=500, s3_user=False)
MINIO = admin.S3UsersImport(
    origin="deployment",
    keys=(ROOT, key("ann"), key("laptop", "ann", policy='{"a": 1}'), key("bob")),
    users=(User(name="ann", groups=("staff",)), User(name="bob", policies=("readonly",))),
    groups=(Group(name="staff", policies=("homes",)),),
    policies=(Policy(name="homes", document='"theirs"'),),
)
WITHOUT_ANN = replace(MINIO, keys=(ROOT, key("bob")), users=MINIO.users[1:], groups=(), policies=())
ENTROPY = SeededEntropy()


def run(before, request=MINIO, *, now_ms=1, volume=0):
    job = Import(request, now_ms, ENTROPY)
    after = job.apply(before, volume)
    return after, job.outcome(s3_entries.affected(before, after))


def documents(table, name):
    return sorted(active_users(table)[0, name].documents.values())


def test_a_repeated_pass_changes_nothing_and_a_removed_user_goes_with_all_keys():
    first, outcome = run(Access())
    ann = first.users[0]
    assert (outcome.users, outcome.keys, ann.owner, ann.uid in UIDS) == (2, 4, ROOT.uid, True)
    assert [one.access for one in first.keys if one.belongs_to(ann)] == ["ann", "laptop"]
    assert run(first, now_ms=2)[0] == first
    later = replace(first, keys=(*first.keys, key("made-here", "ann", ann.uid)))
    assert {one.access for one in run(later)[0].keys} == {one.access for one in later.keys}
    after, outcome = run(later, WITHOUT_ANN)
    assert [one.access for one in after.keys] == ["admin", "bob"]
    assert outcome.removed[:3] == ("user ann", "group staff", "policy homes")
    assert outcome.affected == ("ann", "laptop", "made-here")


def test_a_new_secret_ends_only_the_sessions_of_its_key():
    first, _ = run(Access())
    changed = replace(MINIO, keys=(*MINIO.keys[:3], key("bob", secret="another secret")))
    assert [one.created_ms for one in run(first, changed, now_ms=2)[0].keys] == [1, 1, 1, 2]


def test_a_key_from_cfs_is_disabled_when_its_user_may_be_another_person():
    first, _ = run(Access())
    made = (key(f"of-{user.name}", user.name, user.uid) for user in first.users)
    changed = replace(MINIO, keys=(*MINIO.keys[:3], key("bob", secret="another secret")))
    after, outcome = run(replace(first, keys=(*first.keys, *made)), changed)
    assert [one.access for one in after.keys if not one.enabled] == ["of-bob"]
    assert ["of-bob --enable" in note for note in outcome.notes] == [True]


def test_rights_from_cfs_do_not_pass_to_a_user_who_may_be_another_person():
    first, _ = run(Access())
    ann, bob = first.users
    table = replace(
        first,
        users=(ann, replace(bob, policies=("hr",))),
        policies=(*first.policies, Policy(name="hr", document='"hr"')),
    )
    changed = replace(MINIO, keys=(*MINIO.keys[:3], key("bob", secret="another secret")))
    for _ in range(2):
        table, outcome = run(table, changed)
        assert (list(active_users(table)), len(outcome.failures)) == ([(0, "ann")], 1)
    confirmed, outcome = run(replace(table, keys=table.keys[:3]), changed)
    assert ('"hr"' in documents(confirmed, "bob"), outcome.failures) == (True, ())


def test_a_user_whose_name_is_a_number_is_not_taken_for_that_uid():
    numeric = replace(WITHOUT_ANN, keys=(ROOT, key("12345")), users=(User(name="12345"),))
    after, outcome = run(Access(), numeric)
    assert (outcome.failures, outcome.keys) == ((), 2)
    assert names_of(after.keys[1], after) == {str(after.users[0].uid)}


def test_the_keys_of_an_import_without_users_are_converted():
    earlier = [
        key(n, uid=UIDS[at], s3_user=False) for at, n in enumerate(("ann", "laptop", "gone"))
    ]
    others = key("script", "admin", ROOT.uid, s3_user=False), key("mine", uid=9, s3_user=False)
    after, outcome = run(Access(keys=(ROOT, *earlier, *others)), now_ms=2)
    keys = {one.access: one for one in after.keys}
    assert after.users[0].uid == UIDS[0]
    assert all(keys[name].belongs_to(after.users[0]) for name in ("ann", "laptop"))
    assert (keys["ann"].created_ms, keys["laptop"].policy) == (0, '{"a":1}')
    assert (outcome.leftovers, outcome.failures) == (("gone", "script"), ())


def test_entries_of_cfs_are_neither_replaced_nor_lent_to_imported_users():
    own = Access(
        keys=(key("laptop", "carl", 9, s3_user=False),),
        users=(User(name="bob", uid=8, groups=("staff",)),),
        groups=(Group(name="staff", policies=("homes",)),),
        policies=(Policy(name="homes", document='"ours"'),),
    )
    after, outcome = run(own)
    assert (documents(after, "ann"), documents(after, "bob")) == (['"theirs"'], ['"ours"'])
    assert [(k.access, k.user) for k in after.keys[::2]] == [("laptop", "carl"), ("ann", "ann")]
    assert [line.split(":")[0] for line in outcome.failures] == ["user bob", "access key laptop"]
    assert "homes@deployme" in outcome.renamed[0]
    assert run(after, now_ms=2)[0] == after
    assert run(after, replace(WITHOUT_ANN, keys=(ROOT,), users=()))[0].users == own.users


def test_links_between_imported_and_own_entries_outlast_a_pass():
    first, _ = run(Access())
    ann, bob = first.users
    table = replace(
        first,
        users=(
            ann,
            replace(bob, policies=("deny", "readwrite")),
            User(name="carl", uid=9, groups=("staff",)),
        ),
        policies=(*first.policies, Policy(name="deny", document='"deny"')),
    )
    after, _ = run(table, WITHOUT_ANN)
    assert {user.name: user.policies for user in after.users}["bob"] == ("deny", "readonly")
    assert documents(after, "carl") == ['"theirs"']


def test_another_deployment_and_another_volume_are_left_alone():
    first, _ = run(Access())
    other = admin.S3UsersImport(origin="other", keys=(key("second", uid=1, s3_user=False),))
    for request, volume in ((other, 0), (replace(other, origin=MINIO.origin), 1)):
        after, outcome = run(first, request, volume=volume)
        assert (after.users, after.keys[:-1], outcome.removed) == (first.users, first.keys, ())


def test_a_pass_with_another_owner_is_refused():
    with pytest.raises(Refused, match="first pass's --user"):
        run(run(Access())[0], replace(MINIO, keys=(replace(ROOT, uid=0), *MINIO.keys[1:])))


def test_the_work_of_a_pass_grows_only_with_its_size(monkeypatch):
    names, compared = [f"user{number}" for number in range(200)], []
    clash = s3_entries._clash
    monkeypatch.setattr(s3_entries, "_clash", lambda *pair: compared.append(pair) or clash(*pair))
    large = replace(MINIO, keys=(ROOT, *map(key, names)), users=tuple(User(name=n) for n in names))
    assert run(Access(), large)[1].users == len(names)
    assert len(compared) <= 2 * len(names)
    monkeypatch.setattr(s3_entries, "ENTRIES_MAX", len(names) - 1)
    with pytest.raises(Refused, match="limit of 199 users"):
        Import(large, 1, ENTROPY)
