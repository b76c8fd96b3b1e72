"""Notification rules and streams as S3 clients see them, with a stand-in for the root leader."""

from __future__ import annotations

import http.client
import json
from contextlib import contextmanager
from urllib.parse import urlencode

import pytest
import trio
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.notifications import GetRules, Heard, SetRules, Subscription, Subscriptions
from cfs.core.api.object_events import EventKind, ObjectEvent
from cfs.fs.gateway.s3.api.members import WITH_TAGS
from cfs.fs.gateway.s3.objects.buckets import principal_of
from cfs.fs.gateway.s3.objects.tree import Bucket
from cfs.fs.local_s3 import documents
from cfs.fs.notifications import rules
from tests.system.cluster import until
from tests.unit.fs.gateway.s3.served import ANN, BOB, ROOT, at_level, http_request, serve
from tests.unit.fs.gateway.s3.test_objects import code_of
from tests.unit.fs.gateway.s3.test_requests import signed
from tests.unit.fs.gateway.s3.users import CARL, TABLE, Users

ARN = "arn:minio:sqs::pipeline:webhook"
CREATED, REMOVED = "s3:ObjectCreated:*", "s3:ObjectRemoved:*"


class Leader:
    """Stores rules, and gives each stream the events of `events`."""

    def __init__(self):
        self.rules, self.events, self.streams = {}, [], set()

    async def call(self, _method, request, **_timeouts):
        await trio.sleep(0.01)
        if isinstance(request, SetRules):
            self.rules[request.tree] = Subscription(
                volume=0, bucket=request.bucket, tree=request.tree, rules=request.rules
            )
            return None
        if isinstance(request, GetRules):
            return Subscriptions(buckets=tuple(filter(None, [self.rules.get(request.tree)])))
        (self.streams.discard if request.ends else self.streams.add)(request.stream)
        if request.received is None:
            return Heard()
        return Heard(number=len(self.events), events=tuple(self.events[request.received :]))


@pytest.fixture(scope="module")
def team():
    with serve(table=TABLE) as served:
        yield Users(served)


@pytest.fixture
def leader(team):
    team.served.gateway.notifier._root = leader = Leader()
    yield leader
    until(lambda: not leader.streams, seconds=30, what="the streams end with their connections")


def configuration(*events, arn=ARN, **filters):
    rule = {"QueueArn": arn, "Events": list(events or [CREATED])}
    if filters:
        pairs = [{"Name": name, "Value": value} for name, value in filters.items()]
        rule["Filter"] = {"Key": {"FilterRules": pairs}}
    return {"QueueConfigurations": [rule]}


def put(client, bucket, wanted, **more):
    client.put_bucket_notification_configuration(
        Bucket=bucket, NotificationConfiguration=wanted, **more
    )


def get(client, bucket):
    found = client.get_bucket_notification_configuration(Bucket=bucket)
    return {name: value for name, value in found.items() if name != "ResponseMetadata"}


def test_rules_come_back_as_they_were_sent_also_through_the_json_of_cfs(team, leader):
    bucket = team.bucket()
    wanted = configuration(CREATED, "s3:ObjectRemoved:Delete", prefix="in/ <&", suffix=".csv")
    other = configuration(arn="arn:minio:sqs:us-east-1:_:webhook")["QueueConfigurations"][0]
    wanted["QueueConfigurations"].append(other | {"Id": "second"})
    put(team.ann, bucket, wanted)
    assert get(team.ann, bucket) == wanted
    text = documents.notifications_json(leader.rules[team.stat(bucket).ino].rules)
    assert json.loads(text) == wanted
    put(team.ann, bucket, {})
    assert get(team.ann, bucket) == {}
    body = documents.to_xml("NotificationConfiguration", text)
    assert signed(team.served, "PUT", f"/{bucket}?notification", body)[0] == 200
    assert get(team.ann, bucket) == wanted


ONE = configuration()["QueueConfigurations"]


@pytest.mark.parametrize(
    ("wanted", "code"),
    [
        (configuration("s3:ObjectAccessed:*", CREATED), "InvalidArgument"),
        (configuration("s3:ObjectTagging:Put"), "InvalidArgument"),
        (configuration(CREATED, CREATED), "InvalidArgument"),
        (configuration(arn="arn:aws:sqs:us-east-1:1:queue"), "InvalidArgument"),
        (configuration(arn="arn:minio:sqs::a:kafka"), "InvalidArgument"),
        (configuration(prefix="a", Prefix="b"), "InvalidArgument"),
        (configuration(infix="a"), "InvalidArgument"),
        (configuration(suffix="*.jpg"), "InvalidArgument"),
        (configuration(prefix="a" * (rules.TEXT_BYTES_MAX + 1)), "InvalidArgument"),
        ({"QueueConfigurations": ONE * 2}, "InvalidArgument"),
        ({"QueueConfigurations": ONE * (rules.RULES_MAX + 1)}, "MalformedXML"),
        ({"TopicConfigurations": [{"TopicArn": ARN, "Events": [CREATED]}]}, "NotImplemented"),
        ({"EventBridgeConfiguration": {}}, "NotImplemented"),
    ],
)
def test_what_cannot_be_applied_is_refused(team, leader, wanted, code):
    assert code_of(lambda: put(team.ann, team.bucket(), wanted)) == code
    assert not leader.rules


@pytest.mark.usefixtures("leader")
def test_only_the_owner_and_those_whom_the_policy_names_use_the_rules(team):
    bucket = team.bucket()
    team.allow(bucket, {"AWS": "bob"}, ["s3:ListBucket", "s3:PutObject"])
    for client in (team.bob, team.anonymous):
        assert code_of(lambda c=client: put(c, bucket, configuration())) == "AccessDenied"
        assert code_of(lambda c=client: get(c, bucket)) == "AccessDenied"
    team.allow(bucket, {"AWS": "bob"}, ["s3:GetBucketNotification", "s3:PutBucketNotification"])
    put(team.bob, bucket, configuration())
    assert get(team.bob, bucket) == configuration()


@at_level(levels.NOTIFICATIONS - 1)
def test_an_older_cluster_has_no_rules_and_says_why(served, s3, bucket):
    served.gateway.notifier._root = leader = Leader()
    put(s3, bucket, {})
    assert get(s3, bucket) == {}
    assert code_of(lambda: put(s3, bucket, configuration())) == "NotImplemented"
    status, answer = signed(served, "GET", f"/{bucket}?events=s3%3AObjectCreated%3A%2A")
    assert (status, b"feature level 10" in answer) == (501, True)
    assert not leader.rules


@contextmanager
def listening(team, bucket, key=ANN, events=(CREATED, REMOVED), more=()):
    query = urlencode([*(("events", name) for name in events), *more])
    request = AWSRequest("GET", f"{team.served.url}/{bucket}?{query}")
    S3SigV4Auth(Credentials(key.access, key.secret), "s3", "us-east-1").add_auth(request)
    connection = http.client.HTTPConnection("127.0.0.1", team.served.port, timeout=20)
    try:
        connection.request("GET", f"/{bucket}?{query}", headers=dict(request.headers))
        yield connection.getresponse()
    finally:
        connection.close()


def event(key, kind=EventKind.PUT, **fields):
    return ObjectEvent(kind=kind, key=key.encode(), stamp=1, time_ns=0, **fields)


def holder(team, bucket, key):
    """Return the directory that has the name of an object's file, which may be a hidden one."""
    opened = Bucket(bucket, team.stat(bucket).ino, principal_of(ROOT))
    return team.served.do(team.served.gateway.objects.tree.find, opened, key.encode()).dentry.parent


def heard(response, last):
    """Return the objects of a stream's events by key, up to the one with the key `last`."""
    found = {}
    while last not in found:
        for record in json.loads(response.readline())["Records"] or ():
            found[record["s3"]["object"]["key"]] = record["s3"]["object"]
    return found


def test_a_stream_filters_pings_and_accepts_the_defaults_of_mc(team, leader):
    bucket, more = team.bucket(), [("prefix", "in/"), ("suffix", ".csv"), ("ping", "1")]
    with listening(team, bucket, ROOT, (CREATED, "s3:ObjectAccessed:*"), more) as response:
        assert json.loads(response.readline()) == {"Records": None}
        leader.events += [event("in/a.txt"), event("a.csv"), event("in/b.csv", EventKind.DELETE)]
        leader.events.append(event("in/a b%2B.csv"))
        assert list(heard(response, "in/a b%2B.csv")) == ["in/a b%2B.csv"]


@pytest.mark.parametrize(
    ("events", "more"),
    [
        (["s3:ObjectAccessed:*"], []),
        ([CREATED, "s3:Replication:*"], []),
        ([""], []),
        ([CREATED], [("prefix", "a"), ("prefix", "b")]),
        ([CREATED], [("prefix", b"\xff")]),
        ([CREATED], [("ping", "soon")]),
    ],
)
def test_a_stream_that_cannot_be_served_is_refused(team, leader, events, more):
    with listening(team, team.bucket(), ANN, events, more) as response:
        assert (response.status, leader.streams) == (400, set())


@pytest.mark.usefixtures("leader")
@pytest.mark.parametrize(("sent", "status"), [((REMOVED, CREATED), 200), ((REMOVED, "s3:*"), 403)])
def test_events_may_be_signed_unsorted_as_minio_go_does(team, monkeypatch, sent, status):
    unsorted = urlencode([("events", REMOVED), ("events", CREATED)])
    bucket = team.bucket()
    monkeypatch.setattr(S3SigV4Auth, "canonical_query_string", lambda *_: unsorted)
    with listening(team, bucket, ANN, sent) as response:
        assert response.status == status


def test_a_listener_sees_what_its_listing_shows(team, leader):
    keys = ("open/a", "open/unreadable", "closed/a", "closed/inner/a", "open//hidden", "last")
    bucket = team.bucket(*keys)
    for path, mode in {"": 0o755, "open": 0o755, "open/a": 0o644, "closed": 0o711}.items():
        team.change(f"{bucket}/{path}", mode=mode)
    etag = team.ann.head_object(Bucket=bucket, Key="last")["ETag"].strip('"')
    leader.events += [
        event("gone/anns", EventKind.DELETE, uid=ANN.uid),
        event("gone/bobs", EventKind.DELETE, uid=BOB.uid),
        event(
            "open/deleted", EventKind.DELETE, uid=ANN.uid, parent=team.stat(f"{bucket}/open").ino
        ),
        *(event(key, etag=etag, uid=ANN.uid, parent=holder(team, bucket, key)) for key in keys),
    ]
    listed = {o["Key"]: o["ETag"] for o in team.bob.list_objects_v2(Bucket=bucket)["Contents"]}
    with listening(team, bucket, BOB) as response:
        found = heard(response, "last")
    assert found.keys() == {*listed, "gone/bobs", "open/deleted"}
    assert listed.keys() == {"open/a", "open/unreadable", "open//hidden", "last"}
    assert [key for key in found if "eTag" in found[key]] == ["open/a"]
    assert [key for key in listed if etag in listed[key]] == ["open/a"]
    with listening(team, bucket, BOB, more=[("prefix", "closed/")]) as response:
        assert response.status == 403


@pytest.mark.parametrize("elsewhere", ["", "out"])
def test_a_listener_hears_no_name_of_a_closed_folder_whose_path_is_reused(team, leader, elsewhere):
    secrets = ("out/secret", "out/sub/secret", "out//secret", "out/reused")
    bucket, files = team.bucket(*secrets), team.served.files
    team.change(f"{bucket}/out", mode=0o700)
    leader.events += [event(k, uid=ANN.uid, parent=holder(team, bucket, k)) for k in secrets]
    top = team.stat(bucket).ino
    team.served.do(files.rename, top, b"out", top, b"old")
    keys = ("out/reused", "out/sub/new", "out//new", "last")
    for key in keys:
        team.ann.put_object(Bucket=bucket, Key=key, Body=b"data")
    for path in "", "out", "out/sub":
        team.change(f"{bucket}/{path}", mode=0o755)
    team.served.do(files.rename, top, b"old", team.stat(f"{bucket}/{elsewhere}").ino, b"older")
    leader.events += [event(k, uid=ANN.uid, parent=holder(team, bucket, k)) for k in keys[1:]]
    with listening(team, bucket, BOB) as response:
        assert tuple(heard(response, "last")) == keys[1:]
    with listening(team, bucket, ANN) as response:
        assert tuple(heard(response, "last")) == (*secrets, *keys[1:])


@pytest.mark.usefixtures("leader")
def test_listening_needs_a_key_and_both_actions_of_a_policy(team):
    def status():
        with listening(team, bucket, BOB) as response:
            return response.status

    bucket = team.bucket()
    assert status() == 403
    for actions, expected in (
        (["s3:ListBucket"], 403),
        (["s3:ListenBucketNotification"], 403),
        (["s3:ListBucket", "s3:ListenBucketNotification"], 200),
    ):
        team.allow(bucket, {"AWS": "bob"}, actions)
        assert status() == expected
    team.allow(bucket, "*", ["s3:*"])
    assert http_request(f"{team.served.url}/{bucket}?events={CREATED}")[0] == 403


@pytest.mark.parametrize("end", ["policy", "key", "bucket", "gateway"])
def test_a_stream_breaks_off_when_its_right_or_its_bucket_ends(team, leader, monkeypatch, end):
    bucket, gateway = team.bucket(), team.served.gateway
    team.allow(bucket, {"AWS": "carl"}, ["s3:List*"])
    with listening(team, bucket, CARL) as response, monkeypatch.context() as patch:
        leader.events.append(event("before"))
        assert heard(response, "before")
        if end == "policy":
            team.ann.delete_bucket_policy(Bucket=bucket)
        elif end == "key":
            patch.setattr(team.served, "_table", replace(TABLE, keys=(ROOT, ANN)))
            team.served.do(gateway._access.refresh)
        elif end == "bucket":
            team.ann.delete_bucket(Bucket=bucket)
        else:
            patch.setattr(gateway.streams, "_is_stopping", True)
        if end != "gateway":
            leader.events.append(event("after"))
        with pytest.raises(http.client.IncompleteRead) as caught:
            response.read()
    team.served.do(gateway._access.refresh)
    assert b"after" not in caught.value.partial
    assert not leader.streams


def test_the_downloads_of_mc_mirror_get_the_tags_that_their_user_may_read(team):
    def tags(key):
        request = AWSRequest("GET", f"{team.served.url}/{bucket}/a", headers=dict([WITH_TAGS]))
        S3SigV4Auth(Credentials(key.access, key.secret), "s3", "us-east-1").add_auth(request)
        status, body, headers = http_request(request.url, headers=dict(request.headers))
        assert (status, body) == (200, b"data")
        return headers["x-amz-tagging"]

    bucket = team.bucket()
    team.ann.put_object(Bucket=bucket, Key="a", Body=b"data", Tagging="k=a+b")
    team.allow(bucket, {"AWS": "bob"}, "s3:GetObject")
    assert (tags(ANN), tags(BOB)) == ("k=a+b", None)
    assert signed(team.served, "PUT", f"/{bucket}/a", **dict([WITH_TAGS]))[0] == 400
