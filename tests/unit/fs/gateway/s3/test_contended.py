"""Two gateways that change one directory: what their requests cost, and what they see."""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from unittest import mock

import pytest
import trio
from botocore.exceptions import ClientError

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.methods import META_LOOKUP
from cfs.core.errors import Malformed
from cfs.core.ids import ROOT_INO
from cfs.fs.client.inodes import contended
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.meta.shard import xattrs
from tests.unit.fs.client.world import run
from tests.unit.fs.gateway.s3.served import ANN, NUMBERS, ROOT, serve
from tests.unit.fs.gateway.s3.test_costs import calls_of
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_versions import set_versioning, versions_of

FOLDERS = pytest.mark.parametrize("folder", ["", "d/"])


class Pair:
    """Two gateways with a bucket in which both have just stored objects under `folder`."""

    def __init__(self, served, folder="d/", key=ROOT):
        self.served, self.folder, self.bucket = served, folder, f"pair-{next(NUMBERS)}"
        self.urls = served.url, served.second_url()
        self.clients = self.one, self.other = [served.client(key, url) for url in self.urls]
        self.owner = served.client(url=self.urls[1])
        self.owner.create_bucket(Bucket=self.bucket)
        self.owner.put_object(**self.at("first"))
        for path in ("", folder):
            self.chmod(path, 0o777)
        for number, client in zip(range(12), cycle(self.clients)):
            client.put_object(**self.at(f"warm{number}"))

    def at(self, name):
        return {"Bucket": self.bucket, "Key": self.folder + name}

    def chmod(self, path, mode):
        files = self.served.files
        ino = self.served.do(files.walk, f"/{self.bucket}/{path}").ino
        self.served.do(lambda: files.setattr(ino, mode=mode))
        self.served.do(files.sync_names)

    def settle(self):
        """Serve enough requests for the directories above the folder to be cached again."""
        for number, client in zip(range(60), cycle(self.clients)):
            client.put_object(**self.at(f"more{number}"))


@FOLDERS
@pytest.mark.parametrize("key", [ROOT, ANN], ids=["root", "user"])
def test_a_request_in_a_contended_folder_reads_it_once_and_recalls_nothing(served, folder, key):
    pair = Pair(served, folder, key)
    pair.settle()
    gateways = [served.world.clients[name].client for name in ("gateway", "second")]
    recalls = [gateway.recalls_received for gateway in gateways]
    for number, client in zip(range(4), cycle(pair.clients)):
        here = pair.at(f"new{number}")

        def calls(method, client=client, here=here):
            return calls_of(served, lambda: getattr(client, method)(**here))

        assert calls("put_object") == ["meta.lookup", "Store"]
        assert calls("head_object") == ["meta.lookup"]
        assert calls("delete_object") == ["meta.lookup", "Unlink"]
    assert [gateway.recalls_received for gateway in gateways] == recalls


@pytest.mark.slow
def test_a_folder_is_delegated_again_once_one_gateway_has_it_to_itself(served):
    pair = Pair(served)
    for number in range(contended.UNLEASED_REQUESTS + contended.TRIAL_REQUESTS + 4):
        calls = calls_of(served, lambda n=number: pair.one.put_object(**pair.at(f"alone{n}")))
    assert calls == ["Store"]


def test_a_folder_that_has_stopped_changing_is_soon_cached_again(served):
    pair = Pair(served)
    for _ in range(contended.UNLEASED_REQUESTS // contended.UNCHANGED_WEIGHT + 4):
        calls = calls_of(served, lambda: pair.one.head_object(**pair.at("first")))
    assert calls == []


@FOLDERS
def test_a_change_of_the_permissions_holds_for_the_next_request(served, folder):
    pair = Pair(served, folder, ANN)
    pair.chmod(folder, 0o755)
    assert code_of(pair.one.put_object, **pair.at("new")) == "AccessDenied"
    assert code_of(pair.one.delete_object, **pair.at("warm0")) == "AccessDenied"
    pair.one.get_object(**pair.at("warm0"))
    pair.chmod(folder, 0o700)
    assert code_of(pair.one.get_object, **pair.at("warm0")) == "AccessDenied"


@pytest.mark.parametrize("bytes_max", [xattrs.DIRECTORY_BYTES, 1])
def test_the_settings_of_a_contended_bucket_hold_for_the_next_request(served, bytes_max):
    pair = Pair(served, "", ANN)
    resource = f"arn:aws:s3:::{pair.bucket}/denied"
    denial = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": resource}
    with mock.patch.object(xattrs, "DIRECTORY_BYTES", bytes_max):
        pair.owner.put_bucket_policy(Bucket=pair.bucket, Policy=json.dumps({"Statement": [denial]}))
        assert code_of(pair.one.put_object, **pair.at("denied")) == "AccessDenied"
        set_versioning(pair.owner, pair.bucket)
        assert "VersionId" in pair.one.put_object(**pair.at("allowed"))


@pytest.mark.slow
@pytest.mark.parametrize("versioned", [False, True])
def test_racing_gateways_lose_no_object_and_leave_no_folder(served, versioned):
    pair = Pair(served)
    if versioned:
        set_versioning(pair.owner, pair.bucket)
    before = keys_of(pair.owner, pair.bucket)
    deep = "/".join(map(str, range(meta.LOOKUP_OTHERS_MAX + 2)))

    def work(number):
        rng, stored, count = random.Random(number), {}, 0
        names = [f"{folder}{number}" for folder in ("", "e/", "e/f/", "e//", f"{deep}/")]
        for step in range(40):
            s3, name = rng.choice(pair.clients), rng.choice(names)
            if rng.random() < 0.4:
                stored[name], count = b"%d" % step, count + 1
                s3.put_object(**pair.at(name), Body=stored[name])
            elif name not in stored:
                assert code_of(s3.get_object, **pair.at(name)) == "NoSuchKey"
            elif rng.random() < 0.5:
                assert s3.get_object(**pair.at(name))["Body"].read() == stored[name]
            else:
                s3.delete_object(**pair.at(name))
                del stored[name]
                count += 1
        for name in stored:
            pair.one.delete_object(**pair.at(name))
        return count + len(stored)

    with ThreadPoolExecutor(4) as pool:
        changes = sum(pool.map(work, range(4)))
    assert keys_of(pair.owner, pair.bucket) == before
    assert len(versions_of(pair.owner, pair.bucket)) == len(before) + versioned * changes
    left = served.do(served.files.walk, f"/{pair.bucket}/d")
    assert versioned or left.nlink == 2


def test_one_of_two_gateways_wins_a_conditional_write(served):
    pair = Pair(served)

    def wins(client, name):
        try:
            return bool(client.put_object(**pair.at(name), IfNoneMatch="*"))
        except ClientError:
            return False

    with ThreadPoolExecutor(4) as pool:
        for name in map(str, range(10)):
            assert sum(pool.map(wins, pair.clients * 2, [name] * 4)) == 1


def test_a_key_is_found_while_it_moves_from_the_annex_to_its_path(served):
    pair = Pair(served)
    pair.one.put_object(**pair.at("moving/blocker"))
    pair.one.put_object(**pair.at("moving"), Body=b"hidden")
    pair.one.get_object(**pair.at("moving"))
    areas, others = served.gateway.objects.tree.areas, [pair.other]
    files, follow = served.world.clients["gateway"], areas._follow

    async def late(area, names):
        """Let the key move, and the annex be cached, while the request keeps its state."""
        if others:
            with files.client.cache.contended.reading():
                await trio.to_thread.run_sync(move, others.pop())
        return await follow(area, names)

    def move(s3):
        s3.put_object(**pair.at("/stays"))
        tree = served.gateway.objects.tree
        folder = served.do(files.walk, f"/{pair.bucket}/d").ino
        s3.delete_object(**pair.at("moving/blocker"))
        hidden = served.hidden(f"{pair.bucket}/d", keys.KEYS)
        moved = (hidden, b"=moving", folder, b"moving")
        if served.do(tree.child, *moved[:2]):
            served.do(files.rename, *moved)
        assert served.do(tree.child, *moved[:2]) is None

    with mock.patch.object(areas, "_follow", late):
        assert pair.one.get_object(**pair.at("moving"))["Body"].read() == b"hidden"
    assert not others


@pytest.mark.old_level
def test_an_earlier_level_gets_no_lookup_with_a_directory():
    with serve(levels.CONTENDED_DIRECTORIES - 1) as served:
        Pair(served)
        lookups = [sent for _, _, sent in served.world.log if type(sent) is meta.Lookup]
    assert {sent.others for sent in lookups} == {None}


def test_a_lookup_with_too_many_names_is_refused():
    async def scenario(world):
        session = (await world.client("gateway")).client.session

        async def look_up(count):
            names = (b"other",) * count
            sent = meta.Lookup(
                shard=0, session=session.id, parent=ROOT_INO, name=b"a", others=names
            )
            return await session.read(0, META_LOOKUP, sent, deadline=trio.current_time() + 60)

        assert (await look_up(meta.LOOKUP_OTHERS_MAX)).directory.ino == ROOT_INO
        with pytest.raises(Malformed):
            await look_up(meta.LOOKUP_OTHERS_MAX + 1)

    run(scenario)
