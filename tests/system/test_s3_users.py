"""Follows `docs/s3-users.md` on a real cluster, and manages users through the admin API."""

import json
import re
import textwrap

import pytest

from tests.system.cluster import cfs
from tests.system.console import Api, connect, sign_in_with_key
from tests.system.runbook import DOCS, compare, examples_in
from tests.system.test_minio_move import client
from tests.unit.fs.gateway.s3.temporary import allow, outcome, policy_of

pytestmark = pytest.mark.acceptance

OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
PAGE = "s3-users.md"


def test_the_page_gives_and_withdraws_access(cluster, tmp_path):
    url = json.loads((cluster.state / "admin" / "s3-key.json").read_text())["address"]
    files = re.findall(r"file `(\w+\.json)`.*\n\n((?:    .*\n)+)", (DOCS / PAGE).read_text())
    for name, text in files:
        (tmp_path / name).write_text(textwrap.dedent(text))

    def run(*words, check=True):
        words = [tmp_path / word if word.endswith(".json") else word for word in words]
        done = cfs(*words, "--dir", cluster.state / "admin", check=check)
        return done.stdout + done.stderr

    def follow(section):
        """Run a section's commands, and return a client for the key that the last one prints."""
        for _, command, documented in examples_in(PAGE, section):
            compare(command, documented, printed := run(*command.split()[1:]))
        keys = re.findall(r"(?:access|secret) key  (\S+)", printed)
        return keys and client(url, *keys)

    app = follow("Add a user")
    app.create_bucket(Bucket="apps")
    app.put_object(Bucket="apps", Key="k", Body=b"data")
    assert (cluster.mount / "apps" / "k").read_bytes() == b"data"
    follow("Give a group a policy")
    camera = follow("Narrow a key")
    ann = client(url, *json.loads(run("s3", "key", "create", "--user", "ann", "--json")).values())
    app.put_object(Bucket="home", Key="bob/k")
    for s3, expected in ((ann, ["ok", "ok"]), (camera, ["ok", "AccessDenied"])):
        calls = s3.put_object, s3.get_object
        assert [outcome(call, Bucket="home", Key="ann/k") for call in calls] == expected
        assert {outcome(call, Bucket="home", Key="bob/k") for call in calls} == {"AccessDenied"}
    assert [bucket["Name"] for bucket in ann.list_buckets()["Buckets"]] == ["home"]
    assert outcome(ann.list_objects_v2, Bucket="home", Prefix="") == "AccessDenied"
    assert json.loads(run("s3", "policy", "show", "homes")) == json.loads(files[0][1])
    (tmp_path / "bad.json").write_text('{"Statement": [\n{},\n]}')
    for words in (("policy", "set", "bad"), ("bucket", "set", "home", "--policy")):
        assert "line 2, column 3 has a trailing" in run("s3", *words, "bad.json", check=False)
    follow("Withdraw access")
    assert {outcome(s3.list_buckets) for s3 in (app, ann, camera)} == {"InvalidAccessKeyId"}


def test_a_key_that_may_read_no_versions_restores_no_snapshot(cluster):
    api = connect(cluster)
    api.post("/buckets", name="past", user="root")
    api.put("/objects/content", b"old", bucket="past", path="f")
    cfs("snapshot", "create", "before", cluster.mount / "past", "--dir", cluster.state / "admin")
    for more, status in (([], 403), (["s3:GetObjectVersion"], 200)):
        limit = policy_of(allow(["s3:GetObject", "s3:PutObject", "s3:ListBucket", *more]))
        session = sign_in_with_key(api, api.post("/keys", user="root", policy=limit))
        session.post("/objects/restore", bucket="past", path="f", snapshot="before", expect=status)


def test_the_admin_api_manages_users_who_sign_in_to_the_console(cluster):
    api, reading = connect(cluster), policy_of(allow(["s3:List*", "s3:Get*"], "team", "team/*"))
    api.post("/buckets", name="team", user="root")
    api.put("/objects/content", b"x", bucket="team", path="f")
    assert "has a comment" in str(api.post("/policies", name="p", document="//", expect=400))
    api.post("/policies", name="team", document=reading)
    api.post("/users", name="carl")
    api.post("/groups", name="team", users=["carl"])
    api.post("/policies/attach", policies=["team"], group="team")
    key = api.post("/keys", user="carl", valid_s=3600)
    (carl,) = (row for row in api.get("/users")["users"] if row["name"] == "carl")
    assert (carl["groups"], carl["keys"]) == (["team"], [key["access"]])
    session = sign_in_with_key(api, key)
    assert [entry["path"] for entry in session.get("/objects", bucket="team")["entries"]] == ["f"]
    session.put("/objects/content", b"y", bucket="team", path="f", expect=403)
    session.get("/users", expect=403)
    link = session.post("/objects/link", bucket="team", path="f", valid_s=600)["path"]
    assert Api(api.url).send("GET", link)[0] == 200
    api.put("/objects/content", b"another", bucket="team", path="f", replace="true")
    assert Api(api.url).send("GET", link)[0] == 404
    api.post("/groups/remove", name="team", users=["carl"])
    session.get("/objects", bucket="team", expect=403)
    assert Api(api.url).send("GET", link)[0] == 403
    api.post("/keys/settings", access=key["access"], enabled=False)
    session.get("/objects", bucket="team", expect=401)
    api.post("/users/remove", name="carl")
    assert key["access"] not in json.dumps(api.get("/keys"))
