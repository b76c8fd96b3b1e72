"""Two users' directories exchange their names at each point at which a request resolves one.

A request may act in either directory, or fail. It must never check one and act in the other.
"""

import itertools
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from unittest import mock

import pytest
from botocore.exceptions import ClientError

from cfs.core.ids import ROOT_INO
from cfs.fs.client.names import RENAME_EXCHANGE
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.local_s3.gateway import LocalGateway, Requester
from cfs.fs.local_s3.history import History
from cfs.fs.local_s3.objects import Objects
from tests.unit.fs.gateway.s3.mounted import Mount
from tests.unit.fs.gateway.s3.served import ANN, BOB, NUMBERS
from tests.unit.fs.gateway.s3.test_settings import next_millisecond, sweep
from tests.unit.fs.gateway.s3.test_versions import set_versioning
from tests.unit.fs.gateway.s3.users import may
from tests.unit.seeds import rare

STEPS_MAX = 100


@contextmanager
def exchange(served, parent, step, *, briefly):
    """Exchange `x` and `y` before the gateway's lookup number `step` of `x`; yield a record of it.

    With `briefly`, they are exchanged again after that lookup.
    """
    files, lookups, done = served.gateway.objects.files, itertools.count(), []
    plain = files.lookup
    swap = partial(served.files.rename, parent, b"x", parent, b"y", RENAME_EXCHANGE)

    async def lookup(directory, name, **more):
        if (directory, name) != (parent, b"x") or next(lookups) != step:
            return await plain(directory, name, **more)
        await swap()
        done.append(True)
        found = await plain(directory, name, **more)
        if briefly:
            await swap()
        return found

    with mock.patch.object(files, "lookup", lookup):
        yield done


class Folders:
    """A folder of Ann and one of Bob in a new bucket. Requests name the one that is called `x`."""

    def __init__(self, users, anns_mode, *, is_x_anns=True, versioned=True):
        self.users, self.bucket = users, users.bucket()
        self.root = Mount(users.served, self.bucket)
        self.anns, self.bobs = ("x", "y") if is_x_anns else ("y", "x")
        if versioned:
            set_versioning(users.ann, self.bucket)
            self.root.chmod("", 0o777)
        for name, user, mode in ((self.anns, ANN, anns_mode), (self.bobs, BOB, 0o777)):
            self.root.mkdir(name)
            self.root.chown(name, user)
            self.root.chmod(name, mode)

    def put(self, rest, body):
        stored = self.users.ann.put_object(Bucket=self.bucket, Key=f"{self.anns}/{rest}", Body=body)
        return stored.get("VersionId")

    def race(self, step, request, *, briefly=False):
        """Run a request; return whether it came as far as the exchange."""
        with exchange(self.users.served, self.root.stat().ino, step, briefly=briefly) as done:
            self.answer = None
            with suppress(ClientError):
                self.answer = request()
        if done and not briefly:
            self.anns, self.bobs = self.bobs, self.anns
        return bool(done)

    def bodies(self, folder):
        """Return the contents of all versions in a folder, and None for each delete marker."""
        s3, bucket = self.users.root, {"Bucket": self.bucket}
        listed = s3.list_object_versions(**bucket, Prefix=f"{folder}/")
        found = [
            s3.get_object(**bucket, Key=one["Key"], VersionId=one["VersionId"])["Body"].read()
            for one in listed.get("Versions", [])
            if not one["Key"].endswith("/")
        ]
        return found + [None] * len(listed.get("DeleteMarkers", []))


def at_each_step(attempt):
    """Call `attempt(step)` until its request ends before that step, and so runs undisturbed."""
    steps = next(step for step in range(STEPS_MAX) if not attempt(step))
    assert steps


@pytest.mark.parametrize("target", ["hidden key", *rare("old version", "current version")])
def test_a_user_deletes_nothing_in_a_folder_that_he_can_only_read(users, target):
    def attempt(step):
        folders = Folders(users, 0o755, is_x_anns=False)
        rest = "/k" if target == "hidden key" else "k"
        ids = [folders.put(rest, body) for body in (b"old", b"new")]
        version = {"old version": ids[0], "current version": ids[1]}.get(target)
        delete = partial(users.bob.delete_object, Bucket=folders.bucket, Key=f"x/{rest}")
        request = partial(delete, VersionId=version) if version else delete
        raced = folders.race(step, request, briefly=True)
        assert folders.bodies(folders.anns) == [b"new", b"old"], step
        return raced

    at_each_step(attempt)


@pytest.mark.parametrize(
    "action", ["replace", *rare("delete", "delete the marker", "delete a version")]
)
def test_earlier_contents_stay_in_their_closed_folder(users, action):
    def attempt(step):
        folders, ann = Folders(users, 0o700), users.ann
        here = {"Bucket": folders.bucket, "Key": "x/k"}
        newest = [folders.put("k", body) for body in (b"first", b"second")][-1]
        if action == "delete the marker":
            newest = ann.delete_object(**here)["VersionId"]
        request = {
            "replace": partial(ann.put_object, **here, Body=b"third"),
            "delete": partial(ann.delete_object, **here),
        }.get(action, partial(ann.delete_object, **here, VersionId=newest))
        raced = folders.race(step, request)
        assert not {b"first", b"second"} & set(folders.bodies(folders.bobs)), step
        kept = folders.bodies(folders.anns)
        assert b"first" in kept, step
        assert b"second" in kept or action == "delete a version", step
        assert raced or folders.answer
        return raced

    at_each_step(attempt)


def test_an_unblocked_key_stays_in_its_closed_folder(users):
    def attempt(step):
        folders = Folders(users, 0o700, versioned=False)
        folders.put("a", b"blocker")
        folders.put("a/b", b"secret")
        raced = folders.race(
            step, partial(users.ann.delete_object, Bucket=folders.bucket, Key="x/a")
        )
        assert folders.bodies(folders.bobs) == [], step
        assert b"secret" in folders.bodies(folders.anns), step
        return raced

    at_each_step(attempt)


@pytest.mark.parametrize("is_x_anns", [False, True])
@pytest.mark.parametrize("action", ["get", "list", "put", "delete"])
def test_public_access_never_reaches_a_closed_folder(users, action, is_x_anns):
    def attempt(step):
        folders, s3 = Folders(users, 0o700, is_x_anns=is_x_anns, versioned=False), users.anonymous
        users.allow(folders.bucket, "*", "s3:*")
        folders.root.write(f"{folders.anns}/secret", b"secret")
        here = {"Bucket": folders.bucket, "Key": "x/secret"}
        request = {
            "get": lambda: list(s3.get_object(**here)["Body"]),
            "list": lambda: s3.list_objects_v2(Bucket=folders.bucket).get("Contents"),
            "put": partial(s3.put_object, **here, Body=b"by a guest"),
            "delete": partial(s3.delete_object, **here),
        }[action]
        raced = folders.race(step, request)
        assert "secret" not in str(folders.answer), step
        assert folders.bodies(folders.anns) == [b"secret"], step
        if action == "put" and not (raced or is_x_anns):
            assert folders.bodies("x") == [b"by a guest"]
        return raced

    at_each_step(attempt)


def test_a_guest_finishes_an_upload_in_a_closed_directory_that_it_has_created(users):
    bucket = users.bucket(ObjectLockEnabledForBucket=True)
    rule = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}
    lock = {"ObjectLockEnabled": "Enabled", "Rule": rule}
    users.ann.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=lock)
    users.allow(bucket, "*", "s3:PutObject")
    with mock.patch("cfs.fs.gateway.s3.objects.routes.UMASK", 0o077):
        users.anonymous.put_object(Bucket=bucket, Key="new/folder/k", Body=b"dropped")
    assert not users.stat(f"/{bucket}/new").mode & 0o077
    assert users.ann.head_object(Bucket=bucket, Key="new/folder/k")["ObjectLockMode"]


def test_a_guest_does_not_take_a_closed_directory_that_appears_for_its_own(users):
    bucket, tree = users.bucket(), users.served.gateway.objects.tree
    users.allow(bucket, "*", "s3:PutObject")
    enter = tree.enter

    async def enter_late(parent, name, *arguments, **more):
        await users.served.files.mkdir(parent, name, 0o700, uid=ANN.uid)
        return await enter(parent, name, *arguments, **more)

    with mock.patch.object(tree, "enter", enter_late):
        assert not may(users.anonymous.put_object, bucket, "new/k")


def test_a_restored_version_of_a_closed_folder_is_private_in_an_open_one(users):
    served = users.served
    local = LocalGateway(served.gateway.objects.files, served.gateway._access, served.gateway)

    def attempt(step):
        folders = Folders(users, 0o700)
        folders.root.write("x/k", b"secret", 0o644)
        folders.root.chown("x/k", ANN)
        history = History(Objects(local, Requester(key=ANN), folders.bucket), nullcontext)

        def restore():
            with suppress(S3Error):
                served.do(history.restore_version, "x/k", "null")

        raced = folders.race(step, restore)
        assert not users.mount_reads(BOB, f"{folders.bucket}/{folders.bobs}/k"), step
        return raced

    at_each_step(attempt)


@pytest.mark.acceptance
def test_a_lifecycle_rule_judges_the_version_that_it_deletes(users):
    def attempt(step):
        folders = Folders(users, 0o755)
        rule = {"Status": "Enabled", "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
        rules = {"Rules": [rule | {"Filter": {"Prefix": "x/"}}]}
        replaced_ns = []
        for name in "xy":  # both have the id `null`, but only the first is old enough
            folders.root.write(f"{name}/k", name.encode())
            users.root.put_object(Bucket=folders.bucket, Key=f"{name}/k", Body=b"current")
            replaced_ns.append(next_millisecond())
        configure = partial(users.ann.put_bucket_lifecycle_configuration, Bucket=folders.bucket)
        configure(LifecycleConfiguration=rules)
        raced = folders.race(step, partial(sweep, users.served, replaced_ns[0], days=1))
        assert folders.bodies(folders.bobs) == [b"current", b"y"], step
        assert raced or folders.bodies("x") == [b"current"]
        return raced

    at_each_step(attempt)


@pytest.mark.parametrize("action", ["create", "delete"])
def test_a_request_for_one_bucket_changes_no_other(users, action):
    name, other = f"mine-{next(NUMBERS)}", f"bobs-{next(NUMBERS)}"
    users.bob.create_bucket(Bucket=other)
    before = users.stat(f"/{other}")
    request = partial(users.root.create_bucket, Bucket=name, ACL="public-read")
    if action == "delete":
        request()
        request = partial(users.root.delete_bucket, Bucket=name)
    files = users.served.gateway.objects.files
    plain = getattr(files, change := "mkdir" if action == "create" else "rmdir")
    names = ROOT_INO, name.encode(), ROOT_INO, other.encode(), RENAME_EXCHANGE

    async def raced(*arguments, **more):
        if action == "delete":
            await users.served.files.rename(*names)
        result = await plain(*arguments, **more)
        if action == "create":
            await users.served.files.rename(*names)
        return result

    with mock.patch.object(files, change, raced), suppress(ClientError):
        request()
    after = users.stat(f"/{name}")
    assert (after.ino, after.mode) == (before.ino, before.mode)
