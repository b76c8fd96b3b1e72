"""Buckets, keys and files in the admin API and the console, for an administrator and two users."""

from __future__ import annotations

import hashlib
import json
import os
import pwd
import random
import shlex
import stat
from urllib.parse import urlencode

import boto3
import pytest
from botocore.exceptions import ClientError

from cfs.cli import embedded_s3
from tests.system.cluster import cfs, full, until
from tests.system.console import (
    Api,
    admin,
    chromium,
    confirm,
    connect,
    recorded,
    show,
    sign_in_link,
    sign_in_with_key,
    visit,
)
from tests.system.firefox import firefox

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
ANN, BOB = 41001, 41002
PAGE = b"<script>alert(1)</script>"
NAMES = ("<img src=x onerror=alert(1)>.html", "a+b %41 &#?.svg", 'two\r\nx: "y"', "ünï/€", "a//b")
LIFECYCLE = {
    "Rules": [
        {
            "ID": "old",
            "Status": "Enabled",
            "Filter": {"And": {"Prefix": "a<b", "Tags": [{"Key": "k", "Value": "v"}]}},
            "Expiration": {"Days": 30},
        }
    ]
}
CORS = {"CORSRules": [{"AllowedOrigins": ["https://a.example"], "AllowedMethods": ["GET", "PUT"]}]}


class Bucket:
    """One bucket, through the routes of the file browser."""

    def __init__(self, api, name, **volume):
        self.api, self.at = api, {"bucket": name, **volume}

    def put(self, path, data=b"x", **more):
        return self.api.put("/objects/content", data, path=path, **self.at, **more)

    def read(self, path, expect=200, **more):
        query = urlencode({"path": path, **self.at, **more})
        status, _, text = self.api.send("GET", f"/api/v1/objects/content?{query}")
        assert status == expect, text
        return text.encode(errors="surrogateescape")

    def get(self, route="", **more):
        return self.api.get(f"/objects{route}", **self.at, **more)

    def post(self, route, path, **more):
        return self.api.post(f"/objects{route}", path=path, **self.at, **more)

    def paths(self, route="", **more):
        """Return the paths on all pages of a listing."""
        paths, after = [], ""
        for _ in range(10_000):
            page = self.get(route, after=after, **more)
            paths += [entry["path"] for entry in page["entries"]]
            if not (after := page["next"]):
                return paths
        raise AssertionError("the listing does not end")


@pytest.fixture(scope="module")
def api(cluster):
    api = connect(cluster)
    api.post("/trash/retention", keep_s=86_400)
    return api


@pytest.fixture(scope="module")
def keys(api):
    return {uid: api.post("/keys", user=str(uid)) for uid in (ANN, BOB)}


@pytest.fixture(scope="module")
def ann(api, keys):
    return sign_in_with_key(api, keys[ANN])


@pytest.fixture(scope="module")
def bob(api, keys):
    return sign_in_with_key(api, keys[BOB])


def s3_client(cluster, key):
    return boto3.client(
        "s3",
        endpoint_url=embedded_s3.url(cluster.state),
        region_name="us-east-1",
        aws_access_key_id=key["access"],
        aws_secret_access_key=key["secret"],
    )


def configure(api, name, expect=200, **settings):
    return api.post("/buckets/settings", name=name, settings=settings, expect=expect)


def policy_of(name, effect, user, actions, prefix=""):
    resources = [f"arn:aws:s3:::{name}", f"arn:aws:s3:::{name}/{prefix}*"]
    statement = {"Effect": effect, "Principal": {"AWS": str(user)}, "Action": actions}
    return json.dumps({"Statement": [statement | {"Resource": resources}]})


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode), path.stat().st_uid


def test_settings_reach_s3_and_their_command_does_the_same(cluster, api, keys):
    def settings(name):
        return {
            "object_lock": True,
            "retention": {"mode": "GOVERNANCE", "days": 3},
            "lifecycle": json.dumps(LIFECYCLE),
            "cors": json.dumps(CORS),
            "policy": policy_of(name, "Allow", BOB, "s3:GetObject"),
            "quota_bytes": 1 << 20,
        }

    for name in ("by-api", "by-cli"):
        api.post("/buckets", name=name, user=str(ANN))
    configure(api, "by-api", **settings("by-api"))
    explained = api.post(
        "/buckets/settings?explain=true", name="by-cli", settings=settings("by-cli")
    )
    admin(cluster, *shlex.split(explained["command"])[1:])
    s3 = s3_client(cluster, keys[ANN])
    for name, via in (("by-api", "api"), ("by-cli", "cli")):
        assert s3.get_bucket_lifecycle_configuration(Bucket=name)["Rules"] == LIFECYCLE["Rules"]
        assert s3.get_bucket_cors(Bucket=name)["CORSRules"] == CORS["CORSRules"]
        lock = s3.get_object_lock_configuration(Bucket=name)["ObjectLockConfiguration"]
        assert lock["Rule"] == {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 3}}
        shown = api.get("/buckets/settings", name=name)
        assert [json.loads(shown[part]) for part in ("lifecycle", "cors")] == [LIFECYCLE, CORS]
        assert (shown["versioning"], shown["quota"]["bytes_max"]) == ("Enabled", 1 << 20)
        assert (
            name in recorded(api, action="s3_bucket_configure", via=via, outcome="ok")["arguments"]
        )
    assert json.loads(admin(cluster, "s3", "bucket", "show", "by-cli")) == shown
    s3.put_object(Bucket="by-cli", Key="k", Body=b"shared")
    assert s3_client(cluster, keys[BOB]).get_object(Bucket="by-cli", Key="k")["Body"].read()
    with pytest.raises(ClientError, match="QuotaExceeded"):
        s3.put_object(Bucket="by-cli", Key="large", Body=random.Random(1).randbytes(2 << 20))
    assert "not empty" in api.post("/buckets/delete", name="by-cli", expect=409)["error"]
    api.post("/buckets/delete", name="by-api")
    recorded(api, action="s3_bucket_delete", user="script", outcome="ok")
    assert not (cluster.mount / "by-api").exists()
    assert "by-api" not in admin(cluster, "quota", "list")


def test_bad_settings_are_refused_and_a_policy_cannot_lock_the_administrator_out(api, keys):
    api.post("/buckets", name="strict", user=str(ANN))
    api.post("/buckets", name="keyless", user="41009")
    api.post("/buckets", name=".hidden", user="0", expect=400)
    api.post("/keys", user="9" * 30, expect=409)
    api.get("/buckets/settings", name="missing", expect=404)
    for text in ("{", "[]", '{"Rules": [{"a><b": 1}]}', '{"Rules": [{"Transitions": [{}]}]}'):
        configure(api, "strict", lifecycle=text, expect=400)
    configure(api, "strict", retention={"mode": "COMPLIANCE", "days": 1}, expect=409)
    refused = configure(api, "strict", versioning=True, cors='{"CORSRules": [{}]}', expect=409)
    assert "changed before that: versioning" in refused["error"]
    lapsed = policy_of("keyless", "Allow", BOB, "s3:GetObject")
    assert "has no key" in configure(api, "keyless", policy=lapsed, expect=409)["error"]
    configure(api, "strict", policy=policy_of("strict", "Deny", "*", "s3:*"))
    Bucket(api, "strict").get(expect=403)
    configure(api, "strict", policy="")
    assert Bucket(api, "strict").paths() == []


def test_users_reach_only_what_their_keys_reach(cluster, api, ann, bob):
    api.post("/buckets", name="diary", user=str(ANN))
    own, foreign = Bucket(ann, "diary"), Bucket(bob, "diary")
    for path in ("open/a", "closed/a", "gone"):
        own.put(path, b"secret")
    api.post("/snapshots", name="diary", path="/diary")
    own.post("/delete", "gone")
    assert mode_of(cluster.mount / "diary/open/a") == (0o600, ANN)
    assert "diary" in str(ann.get("/objects/buckets"))
    assert "diary" not in str(bob.get("/objects/buckets"))

    def the_past_is_closed():
        foreign.get("/snapshots", expect=403)
        foreign.get("/trash", expect=403)
        foreign.get(snapshot="diary", expect=403)
        foreign.post("/restore", "gone", trash=True, expect=403)
        foreign.post("/restore", "open/a", snapshot="diary", expect=403)

    the_past_is_closed()
    for route in ("", "/versions"):
        foreign.get(route, expect=403)
    for route in ("/delete", "/link"):
        foreign.post(route, "open/a", expect=403)
    foreign.read("open/a", expect=403)
    foreign.put("new", expect=403)
    configure(api, "diary", policy=policy_of("diary", "Allow", BOB, "s3:*", "open/"))
    assert foreign.read("open/a") == b"secret"
    foreign.read("closed/a", expect=403)
    the_past_is_closed()
    configure(api, "diary", policy=policy_of("diary", "Deny", ANN, "s3:GetObject", "closed/"))
    own.post("/restore", "closed/a", snapshot="diary", expect=403)
    own.post("/restore", "open/a", snapshot="diary")
    reader = Bucket(
        sign_in_with_key(api, api.post("/keys", user=str(ANN), read=["diary"])), "diary"
    )
    assert reader.paths("/trash") == ["gone"]
    reader.post("/restore", "gone", trash=True, expect=403)
    reader.post("/restore", "open/a", snapshot="diary", expect=403)
    reader.put("new", expect=403)
    assert Bucket(api, "diary").read("open/a") == b"secret"
    recorded(api, action="file_download", user="script")


def test_files_stream_and_stay_data(api, ann):
    api.post("/buckets", name="data", user=str(ANN))
    bucket = Bucket(ann, "data")
    large = b"".join(map(random.Random(2).randbytes, [1 << 20] * full(300, 3)))
    assert bucket.put("large", large) == {"etag": hashlib.md5(large).hexdigest()}
    assert "exists" in bucket.put("large", expect=409)["error"]
    assert bucket.read("large") == large
    link = bucket.post("/link", "large")["path"]
    status, _, part = Api(api.url).send("GET", link, range="bytes=5-9")
    assert (status, part.encode(errors="surrogateescape")) == (206, large[5:10])
    for name in NAMES:
        target = f"/api/v1/objects/content?{urlencode({'bucket': 'data', 'path': name})}"
        assert ann.send("PUT", target, PAGE, **{"content-type": "text/html"})[0] == 200
        for client, url in ((ann, target), (Api(api.url), bucket.post("/link", name)["path"])):
            _, headers, text = client.send("GET", url)
            assert text.encode() == PAGE
            assert headers["content-type"] == "application/octet-stream"
            assert headers["content-disposition"].startswith("attachment; filename*=")
            assert headers["content-security-policy"].startswith("sandbox;")
            assert "x" not in headers
    assert bucket.paths(limit=2) == sorted([*NAMES[:3], "ünï/", "a/", "large"])
    assert bucket.post("/delete", "a/", recursive=True)["done"] == 1
    bucket.post("/delete", "large", recursive=True, expect=400)
    assert bucket.paths(prefix="a") == [NAMES[1]]


def test_sessions_and_links_end_with_their_key_or_token(cluster, api):
    api.post("/buckets", name="links", user=str(ANN))
    key, anybody = api.post("/keys", user=str(ANN)), Api(api.url)
    anybody.post("/session/key", access=key["access"], secret="wrong", expect=401)
    recorded(api, action="s3_sign_in", outcome="denied", user=str(ANN))
    left, kept = sign_in_with_key(api, key), sign_in_with_key(api, key)
    other = connect(cluster)
    Bucket(left, "links").put("file")
    brief = Bucket(left, "links").post("/link", "file", valid_s=1)["path"]
    links = [Bucket(one, "links").post("/link", "file")["path"] for one in (left, other)]
    left.post("/session/key/revoke")
    left.get("/session/key", expect=401)
    assert kept.get("/session/key")["access"] == key["access"]
    for link in links:
        assert anybody.send("GET", link)[::2] == (200, "x")
        Api(api.url, link.partition("=")[2]).get("/objects/buckets", expect=401)
    anybody.get("/shared", link=kept.token, expect=403)
    other.post("/session/revoke")
    assert "expired" in until(
        lambda: anybody.send("GET", brief)[2].strip("x"), seconds=60, what="the expiry"
    )
    api.post("/keys/remove", access=key["access"])
    kept.get("/objects/buckets", expect=401)
    assert [anybody.send("GET", link)[0] for link in links] == [403, 403]
    assert key["secret"] not in json.dumps([api.get("/audit"), api.get("/keys")])


def test_a_link_sends_no_other_file_that_takes_its_name(cluster, api, ann, bob):
    def opened():
        status, _, text = Api(api.url).send("GET", link)
        return text if status == 200 else status

    api.post("/buckets", name="reused", user=str(ANN))
    top, anns, bobs = cluster.mount / "reused", Bucket(ann, "reused"), Bucket(bob, "reused")
    top.chmod(0o777)
    (top / "open").mkdir()
    (top / "open").chmod(0o777)
    anns.put("open/report", b"first")
    anns.put("closed/report", b"private")
    link = Bucket(api, "reused").post("/link", "open/report")["path"]
    anns.put("open/report", b"second", replace=True)
    assert opened() == "second"
    (top / "open").rename(top / "away")
    (top / "closed").rename(top / "open")
    assert opened() == 404
    (top / "open").rename(top / "closed")
    (top / "away").rename(top / "open")
    anns.post("/delete", "open/report")
    bobs.put("open/report", b"private too")
    assert opened() == 404
    (top / "edited").write_text("first")
    link = Bucket(api, "reused").post("/link", "edited")["path"]
    (top / "edited").write_text("in place")
    assert opened() == "in place"


def test_versions_return_and_object_lock_holds(api, ann, bob):
    api.post("/buckets", name="locked", user=str(ANN))
    configure(api, "locked", object_lock=True, retention={"mode": "COMPLIANCE", "days": 1})
    bucket = Bucket(ann, "locked")
    bucket.put("file", b"first")
    api.post("/snapshots", name="locked", path="/locked")
    bucket.put("file", b"second", replace=True)
    bucket.post("/delete", "file")
    marker, second, _ = bucket.get("/versions")["entries"]
    assert (marker["type"], bucket.paths()) == ("marker", [])
    assert bucket.paths("/versions", limit=1) == ["file"] * 3
    bucket.post("/restore", "file", version=second["version"])
    assert bucket.read("file") == b"second"
    bucket.post("/restore", "file", snapshot="locked")
    assert bucket.read("file") == b"first"
    versions = [entry for entry in bucket.get("/versions")["entries"] if entry["type"] == "file"]
    assert len(versions) == 4
    configure(api, "locked", policy=policy_of("locked", "Allow", BOB, "s3:*"))
    bucket.post("/delete", "file")
    Bucket(bob, "locked").post("/restore", "file", version=second["version"])
    assert bucket.read("file") == b"second"  # the bucket's owner keeps her access
    for version in versions:
        refused = Bucket(api, "locked").post(
            "/delete", "file", version=version["version"], expect=403
        )
        assert "Object Lock" in refused["error"]


def test_a_restore_exposes_nothing_in_a_shared_directory(cluster, api, ann, bob):
    top, large = cluster.mount / "crew", random.Random(3).randbytes(2 << 20)
    (top / "hers/deep").mkdir(parents=True)
    files = {"private": 0o600, "plain": 0o644, "hers/deep/note": 0o644}
    for name, mode in files.items():
        (top / name).write_bytes(large)
        (top / name).chmod(mode)
    for path in top.rglob("*"):
        os.chown(path, ANN, ANN)
    (top / "hers").chmod(0o700)
    top.chmod(0o777)
    cfs("sync", cluster.mount)
    api.post("/snapshots", name="crew", path="/crew")
    own, foreign = Bucket(ann, "crew"), Bucket(bob, "crew")

    def delete():
        for name in files:
            (top / name).unlink()
        (top / "hers/deep").rmdir()
        (top / "hers").rmdir()
        cfs("sync", cluster.mount)

    delete()
    assert (own.paths("/trash", limit=2), foreign.paths("/trash")) == (sorted(files), [])
    foreign.post("/restore", "plain", trash=True, expect=404)
    own.post("/restore", "private", trash=True)
    own.post("/restore", "plain", trash=True)
    assert own.post("/restore", "hers/", trash=True, recursive=True)["done"] == 1
    assert {name: mode_of(top / name) for name in files} == {n: (m, ANN) for n, m in files.items()}
    assert (mode_of(top / "hers"), own.paths("/trash")) == ((0o700, ANN), [])

    delete()
    assert [snapshot["name"] for snapshot in own.get("/snapshots")["snapshots"]] == ["crew"]
    assert own.paths(snapshot="crew", limit=1) == ["hers/", "plain", "private"]
    foreign.get(snapshot="crew", prefix="hers/", expect=403)
    own.get(snapshot=".trash", expect=404)
    for name in ("private", "hers/deep/note"):
        foreign.post("/restore", name, snapshot="crew", expect=403)
    own.post("/restore", "private", snapshot="crew")
    Bucket(api, "crew").post("/restore", "plain", snapshot="crew")
    assert own.post("/restore", "hers/", snapshot="crew", recursive=True)["done"] == 1
    assert [mode_of(top / name) for name in files] == [(0o600, ANN), (0o644, ANN), (0o600, ANN)]
    assert [own.read(name) == large for name in files] == [True] * 3
    recorded(api, action="file_restore", user="script", outcome="ok")


def test_a_key_stays_in_its_volume(api, ann):
    api.post("/volumes", name="lab")
    for volume in ("default", "lab"):  # the volume has no key yet
        api.post("/buckets", name="same", user=str(ANN), volume=volume)
        Bucket(api, "same", volume=volume).put(volume)
    Bucket(ann, "same", volume="lab").get(expect=404)
    tenant = sign_in_with_key(api, api.post("/keys", user=str(ANN), volume="lab"))
    bucket = Bucket(tenant, "same")
    assert (bucket.paths(), Bucket(ann, "same").paths()) == (["lab"], ["default"])
    assert [entry["path"] for entry in tenant.get("/objects/buckets")["entries"]] == ["same"]
    Bucket(tenant, "same", volume="default").get(expect=404)
    configure(api, "same", versioning=True)
    api.post("/buckets/settings", name="same", volume="lab", settings={"quota_inodes": 100})
    bucket.put("a/b")
    api.post("/snapshots", name="lab", path="/.volumes/lab")
    for source in ({"trash": True}, {"snapshot": "lab"}):
        bucket.post("/delete", "a/b")
        bucket.post("/restore", "a/b", **source)
        assert bucket.read("a/b") == b"x"
    link = Bucket(api, "same", volume="lab").post("/link", "lab")["path"]
    assert Api(api.url).send("GET", link)[0] == 200


@pytest.mark.acceptance
def test_a_large_directory_is_listed_and_deleted_page_by_page(cluster, api):
    (top := cluster.mount / "large/folder").mkdir(parents=True)
    names = [f"folder/{number:07}" for number in range(full(1_000_000, 2500))]
    for name in names:
        (top.parent / name).touch()
    cfs("sync", cluster.mount)
    bucket = Bucket(api, "large")
    assert bucket.paths(prefix="folder/", limit=1000) == names
    first = bucket.post("/delete", "folder/", recursive=True)
    bucket.post("/delete", "folder/", recursive=True, after=first["next"])
    assert bucket.get(prefix="folder/", limit=1)["entries"][0]["path"] == names[400]


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "album/inner").mkdir(parents=True)
    (tmp_path / "album/inner" / NAMES[0]).write_bytes(PAGE)
    (tmp_path / "album/large").write_bytes(random.Random(4).randbytes(20 << 20))
    return tmp_path / "album"


def drop(page, target, path):
    """Drop a file or a folder on an element, as from a file manager."""
    box, browser = target.bounding_box(), page.context.new_cdp_session(page)
    data = {"items": [], "files": [str(path)], "dragOperationsMask": 1}
    for kind in ("dragEnter", "dragOver", "drop"):
        event = {"type": kind, "x": box["x"] + 5, "y": box["y"] + 5, "data": data}
        browser.send("Input.dispatchDragEvent", event)


@pytest.mark.acceptance
def test_chromium_serves_an_administrator_and_two_users(cluster, api, folder):
    def button(page, name):
        return page.get_by_role("button", name=name, exact=True)

    def fill_in(page, label, **values):
        button(page, label).first.click()
        for field, value in values.items():
            page.locator(f"dialog [name={field}]").fill(value)
        command = page.locator("dialog code:not(:empty)").inner_text()
        page.locator("dialog footer button").last.click()
        page.locator("dialog form").wait_for(state="detached")
        return command

    def sign_in(page, user):
        fill_in(root, "Create key", user=user)
        access, secret = root.locator("dialog code").all_inner_texts()
        button(root, "Close").click()
        page.get_by_label("Access key").fill(access)
        page.get_by_label("Secret key").fill(secret)
        button(page, "Sign in with the key").click()
        page.locator("#files .card").wait_for()

    link = sign_in_link(cluster, "cat", "administrator")["link"]
    with (
        chromium() as browser,
        visit(browser, link) as root,
        visit(browser, api.url, refusals=True) as owner,
        visit(browser, api.url, refusals=True) as other,
    ):
        show(root, "buckets")
        command = fill_in(root, "Create bucket", name="chromium", user="41011")
        assert command == "cfs s3 bucket create --user 41011 chromium"
        root.get_by_role("link", name="chromium").click()
        assert "--versioning" in confirm(root, button(root, "Enable").first)
        fill_in(root, "Add rule", id="old", earlier="30")
        root.get_by_text("Earlier versions after 30 days").wait_for()
        show(root, "keys")
        sign_in(owner, "41011")
        sign_in(other, "41012")
        owner.get_by_role("link", name="chromium").click()
        owner.locator("#pick-folder").set_input_files(folder)
        owner.get_by_text("Done · 2 of 2 files").wait_for()
        owner.locator("#pick-folder").set_input_files(folder)
        button(owner, "Replace").click()
        owner.get_by_text("Done · 2 of 2 files").wait_for()
        for name in ("album", "inner"):
            owner.get_by_role("link", name=name).click()
        owner.locator("span.file", has_text=NAMES[0]).wait_for()
        with owner.expect_download() as started:
            button(owner, "Download").click()
        assert started.value.path().read_bytes() == PAGE
        fill_in(owner, "Share")
        shared = owner.locator("dialog code").inner_text()
        button(owner, "Close").click()
        with other.expect_download() as started:
            other.evaluate("url => { location.href = url }", shared)
        assert started.value.path().read_bytes() == PAGE
        assert other.get_by_text("chromium").count() == 0
        other.goto(owner.url)
        other.get_by_text("may not").wait_for()
        other.locator("#pick-files").set_input_files(folder / "large")
        other.locator("#tasks").get_by_text("may not").wait_for()
        confirm(owner, button(owner, "Delete"))
        owner.get_by_text("This folder is empty").wait_for()
        owner.locator(".tabs").get_by_text("Versions").click()
        confirm(owner, button(owner, "Restore").first)
        assert (cluster.mount / "chromium/album/inner" / NAMES[0]).read_bytes() == PAGE
        owner.goto(f"{api.url}/#/files?bucket=chromium")
        button(owner, "New folder").click()
        owner.locator("dialog [name=name]").fill("dropped")
        button(owner, "Create").click()
        owner.get_by_role("link", name="dropped").click()
        owner.get_by_text("This folder is empty").wait_for()
        (folder / "empty").mkdir()
        drop(owner, owner.locator(".empty"), folder)
        owner.get_by_text("Done · 3 of 3 files").wait_for()
        api.post("/snapshots", name="chromium", path="/chromium")
        dropped = cluster.mount / "chromium/dropped/album"
        confirm(owner, button(owner, "Delete"))
        owner.get_by_text("Done · 3 files").wait_for()
        assert not (dropped / "large").exists()
        owner.locator(".tabs").get_by_text("Snapshots").click()
        owner.locator("a.file", has_text="chromium").click()
        confirm(owner, button(owner, "Restore"))
        owner.locator("#tasks li", has_text="Restore").get_by_text("Done · 3 files").wait_for()
        assert (dropped / "large").read_bytes() == (folder / "large").read_bytes()
        for number in range(101):
            (dropped / f"z{number:03}").touch()
        root.goto(f"{api.url}/#/files?bucket=chromium&folder=dropped/album/")
        root.get_by_role("link", name="Next page").click()
        root.get_by_text("z100").wait_for()
        show(root, "keys")
        confirm(root, root.locator("tr", has_text="41011").get_by_role("button", name="Remove"))
        owner.get_by_text("was removed").wait_for()


@pytest.mark.acceptance
def test_chromium_manages_users_and_shows_sizes_rules_and_selections(cluster, api):
    def button(place, name):
        return place.get_by_role("button", name=name, exact=True)

    def submit(page):
        page.locator("dialog footer button").last.click()
        page.locator("dialog form").wait_for(state="detached")

    def row(page, text):
        return page.locator("tr", has=page.get_by_text(text, exact=True))

    def cell(page, text, column):
        return row(page, text).locator(f"td[data-label='{column}']")

    def tab(page, name):
        page.locator(".tabs").get_by_text(name).click()
        page.locator(".tabs [aria-current]", has_text=name).wait_for()

    api.post("/buckets", name="team", user="root")
    admin(cluster, "s3", "target", "add", "hook", f"{api.url}/no-such-route")
    rule = {"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::team*"}
    with (
        chromium() as browser,
        visit(
            browser, sign_in_link(cluster, "cat", "administrator")["link"], refusals=True
        ) as root,
        visit(browser, api.url, refusals=True) as dora,
    ):
        show(root, "users")
        tab(root, "Policies")
        button(root, "Create policy").click()
        root.locator("dialog [name=name]").fill("teams")
        root.locator("dialog textarea").fill('{"Statement": [\n{},\n]}')
        button(root, "Save").click()
        root.locator("dialog .error", has_text="ine").wait_for()
        root.locator("dialog textarea").fill(json.dumps({"Statement": [rule]}))
        submit(root)
        tab(root, "Groups")
        button(root, "Create group").click()
        root.locator("dialog [name=name]").fill("staff")
        submit(root)
        button(root, "Attach a policy").click()
        root.locator("dialog select").select_option("teams")
        submit(root)
        tab(root, "Users")
        button(root, "Create user").click()
        root.locator("dialog [name=name]").fill("dora")
        root.get_by_label("staff", exact=True).check()
        root.get_by_label("readonly").check()
        submit(root)
        button(row(root, "dora"), "Create key").click()
        root.locator("dialog [name=days]").fill("1")
        submit(root)
        key = dict(
            zip(("access", "secret"), root.locator("dialog code").all_inner_texts(), strict=True)
        )
        button(root, "Close").click()

        for name in ("a", "b", "c", "folder/d"):
            Bucket(sign_in_with_key(api, key), "team").put(name, bytes(256))
        dora.get_by_label("Access key").fill(key["access"])
        dora.get_by_label("Secret key").fill(key["secret"])
        button(dora, "Sign in with the key").click()
        cell(dora, "team", "Size").get_by_text("1 KiB").wait_for()
        assert cell(dora, "team", "Objects").inner_text() == "4"
        dora.get_by_role("link", name="team").click()
        button(row(dora, "a"), "Share").click()
        offered = dora.locator("dialog option").all_inner_texts()
        assert offered == ["10 minutes", "1 hour", "8 hours", "As long as possible (24 h)"]
        dora.locator("dialog select").select_option(label=offered[-1])
        submit(dora)
        shared = dora.locator("dialog code").inner_text().removeprefix(api.url)
        assert Api(api.url).send("GET", shared)[0] == 200
        button(dora, "Close").click()
        saved = []
        dora.on("download", lambda download: saved.append(download.suggested_filename))
        for name in "ab":
            dora.get_by_label(f"Select {name}", exact=True).check()
        with dora.expect_download(lambda download: download.suggested_filename == "b"):
            button(dora, "Download selected").click()
        assert saved == ["a", "b"]
        dora.get_by_label("Select folder/").check()
        button(dora, "Delete selected").click()
        submit(dora)
        dora.get_by_text("Done · 3 files").wait_for()
        assert Bucket(api, "team").paths() == ["c"]

        root.goto(f"{api.url}/#/files?bucket=team&show=trash")
        root.get_by_label("Select all").check()
        button(root, "Restore selected").click()
        submit(root)
        root.get_by_text("Done · 3 files").wait_for()
        assert Bucket(api, "team").paths() == ["a", "b", "c", "folder/"]
        show(root, "buckets")
        cell(root, "team", "Size").get_by_text("1 KiB").wait_for()
        root.get_by_role("link", name="team").click()
        rules = root.locator(".card", has_text="Notification rules")
        button(rules, "Add rule").click()
        root.locator("dialog [name=suffix]").fill(".csv")
        submit(root)
        assert cell(root, "hook", "Applies to").inner_text() == "Suffix .csv"
        confirm(root, button(rules, "Remove"))
        assert api.get("/buckets/settings", name="team")["notifications"] == ""

        show(root, "keys")
        show(root, "users")
        assert "policy detach" in confirm(root, button(root, "Detach readonly"))
        confirm(root, button(root, "Leave staff"))
        assert Api(api.url).send("GET", shared)[0] == 403
        confirm(root, button(row(root, "dora"), "Disable"))
        dora.get_by_text("was removed or has ended").wait_for()


def test_owners_have_the_names_of_their_s3_users(cluster, api):
    api.post("/users", name="erin")
    (uid,) = (user["uid"] for user in api.get("/users")["users"] if user["name"] == "erin")
    api.post("/buckets", name="named", user=str(uid))
    for name, owner in (("a", uid), ("b", 1), ("c", 41099)):
        (cluster.mount / "named" / name).touch()
        os.chown(cluster.mount / "named" / name, owner, owner)
    names = {str(uid): "erin", "1": pwd.getpwuid(1).pw_name}
    owners = [entry["owner"] for entry in Bucket(api, "named").get()["entries"]]
    assert owners == [*names.values(), "41099"]
    assert api.get("/files", path="/named")["user_names"] == names
    assert api.get("/buckets/settings", name="named")["owner"] == "erin"


@pytest.mark.acceptance
def test_firefox_serves_an_administrator_and_two_users(cluster, api, keys, folder):
    def click(label):
        window.click(f'//*[self::a or self::button][.="{label}" or @aria-label="{label}"]')

    def fill_in(label, **values):
        click(label)
        for name, text in values.items():
            window.type(f"dialog [name={name}]", text)
        window.find("dialog code:not(:empty)")
        window.click("dialog footer button:last-child")
        window.find("//body[not(dialog/form)]")

    def sign_in(key):
        click("Sign out")
        for name, text in key.items():
            window.type(f"[name={name}]", text)
        click("Sign in with the key")
        window.find("#files .card")

    downloads, file = folder.with_name("downloads"), folder / "inner" / NAMES[0]
    with firefox(sign_in_link(cluster, "fox", "administrator")["link"], downloads) as window:
        click("Buckets")
        fill_in("Create bucket", name="firefox", user=str(ANN))
        click("firefox")
        fill_in("Set quota", gib="2")
        window.find('//strong[.="2 GiB"]')
        sign_in(keys[ANN])
        click("firefox")
        window.type("#pick-files", f"{file}\n{folder / 'large'}")
        window.find('//p[starts-with(., "Done · 2 of 2")]')
        window.find(f'//span[.="{NAMES[0]}"]')
        click("Download")
        until(
            lambda: [f for f in downloads.glob("*.html") if f.read_bytes() == PAGE],
            seconds=90,
            what="the download",
        )
        fill_in("Delete")
        click("Trash")
        fill_in("Restore")
        assert (cluster.mount / "firefox" / NAMES[0]).read_bytes() == PAGE
        sign_in(keys[BOB])
        assert "firefox" not in window.evaluate("return document.body.innerText")
        window.evaluate("location.hash = '#/files?bucket=firefox'")
        window.find('//p[contains(., "may not")]')
