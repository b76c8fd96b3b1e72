"""A gateway that serves S3 with several processes behind one port."""

import contextlib
import json
import os
import re
import signal
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError, SSLError

from cfs.cli.commands.up import free_port
from cfs.fs.node import processes
from tests.system.cluster import cfs, paused, until
from tests.system.test_s3 import begin_to_put, client, serving

COUNT = 3
WAIT_S = 90
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0")


def admin(cluster, *words):
    return cfs(*words, "--dir", cluster.state / "admin").stdout


def new_key(cluster, *options):
    return json.loads(admin(cluster, "s3", "key", "create", "--json", *options))


class Served:
    def __init__(self, cluster, process, address, metrics):
        self.process, self.address, self._metrics = process, address, metrics
        self._output = cluster.state / "gateway/output"

    def log(self):
        return self._output.read_text()

    def children(self):
        """Wait until all further processes are ready, and return their pids by number."""

        def ready():
            found = re.findall(r"event=s3_process_ready process=(\d+) pid=(\d+)", self.log())
            pids = {int(number): int(pid) for number, pid in found if processes.alive(int(pid))}
            return len(pids) == COUNT - 1 and pids

        return until(ready, seconds=WAIT_S, what=self.log)

    def clients(self, key, **options):
        """Return as many clients as there are processes; each opens one connection."""
        return [client(key, self.address, **options) for _ in range(COUNT)]

    def puts(self):
        """Return the number of PUT requests by process."""
        page = urllib.request.urlopen(f"http://{self._metrics}/metrics").read().decode()
        found = r'^cfs_s3_request_seconds_count\{method="PUT"(?:,process="(\d+)")?\} (\d+)$'
        return {int(n or 1): int(count) for n, count in re.findall(found, page, re.MULTILINE)}


@contextlib.contextmanager
def several(cluster, *options, scheme="http"):
    metrics = f"127.0.0.1:{free_port()}"
    options = "--s3-processes", COUNT, "--metrics", metrics, *options
    with serving(cluster, *options, scheme=scheme) as (process, address):
        served = Served(cluster, process, address, metrics)
        served.children()
        yield served
        process.terminate()
        assert process.wait(WAIT_S) == 0


@pytest.fixture(scope="module")
def key(cluster):
    return new_key(cluster)


@pytest.fixture(scope="class")
def served(cluster):
    with several(cluster) as served:
        yield served


class TestWhileItRuns:
    def test_the_processes_share_the_objects_the_log_and_the_metrics(self, served, key):
        clients, before = served.clients(key), served.puts()
        clients[0].create_bucket(Bucket="dealt")
        for number, writer in enumerate(clients):
            writer.put_object(Bucket="dealt", Key="same", Body=b"%d" % number)
            for reader in clients:
                assert (
                    reader.get_object(Bucket="dealt", Key="same")["Body"].read() == b"%d" % number
                )

        def gained():
            return sorted(count - before[number] for number, count in served.puts().items())

        until(lambda: gained() == [1, 1, 2], seconds=WAIT_S, what=gained)
        lines = COUNT + COUNT * COUNT
        until(lambda: served.log().count("/dealt/same") == lines, seconds=WAIT_S, what=served.log)

    def test_one_of_several_conditional_writes_wins(self, served, key):
        clients = served.clients(key)
        clients[0].create_bucket(Bucket="raced")

        def put(number, name):
            try:
                body = b"%d" % number
                clients[number].put_object(Bucket="raced", Key=name, Body=body, IfNoneMatch="*")
            except ClientError as error:
                assert error.response["ResponseMetadata"]["HTTPStatusCode"] in {409, 412}  # noqa: PT017
                return None
            return body

        with ThreadPoolExecutor(COUNT) as pool:
            for name in (f"new{turn}/key" for turn in range(10)):
                (winner,) = filter(None, pool.map(put, range(COUNT), [name] * COUNT))
                assert clients[0].get_object(Bucket="raced", Key=name)["Body"].read() == winner

    def test_relayed_changes_are_checked_as_those_of_their_client(self, served, key):
        clients = served.clients(key)
        clients[0].create_bucket(Bucket="relayed")
        denials = [
            {
                "Effect": "Deny",
                "Principal": "*",
                "Action": "s3:PutObject",
                "Resource": f"arn:aws:s3:::relayed/d/{name}",
                "Condition": {"IpAddress": {"aws:SourceIp": network}},
            }
            for name, network in (("near", "127.0.0.0/8"), ("far", "192.0.2.0/24"))
        ]
        clients[0].put_bucket_policy(Bucket="relayed", Policy=json.dumps({"Statement": denials}))
        for turn in range(10):
            for one in clients:
                one.put_object(Bucket="relayed", Key=f"d/{turn}", Body=b"%d" % turn)
        for one in clients:
            one.put_object(Bucket="relayed", Key="d/far")
            with pytest.raises(ClientError, match="AccessDenied"):
                one.put_object(Bucket="relayed", Key="d/near")
        numbers = [{"Key": f"d/{turn}"} for turn in range(10)]
        for number, one in enumerate(clients):
            one.delete_objects(Bucket="relayed", Delete={"Objects": numbers[number::COUNT]})
        assert [o["Key"] for o in clients[0].list_objects_v2(Bucket="relayed")["Contents"]] == [
            "d/far"
        ]

    def test_a_revoked_key_ends_in_every_process(self, cluster, served):
        key = new_key(cluster)
        clients = served.clients(key)
        for one in clients:
            one.list_buckets()
        assert "no longer accept it" in admin(cluster, "s3", "key", "remove", key["access"])

        def is_refused(one):
            try:
                one.list_buckets()
            except ClientError as error:
                return error.response["Error"]["Code"] == "InvalidAccessKeyId"
            return False

        assert all(map(is_refused, clients))

    def test_the_processes_together_keep_to_the_limit_of_a_volume(self, cluster, served):
        rate, each = 10, 12
        admin(cluster, "volume", "create", "paced", "--operations", rate)
        clients = served.clients(new_key(cluster, "--volume", "paced"))
        for one in clients:
            one.list_buckets()
        began = time.monotonic()
        with ThreadPoolExecutor(COUNT) as pool:
            list(pool.map(lambda one: [one.list_buckets() for _ in range(each)], clients))
        assert time.monotonic() - began > (COUNT * each - 4) / rate

    def test_a_silent_process_gets_no_connections(self, served, key):
        with paused(served.children()[2]):
            time.sleep(6)  # longer than SILENT_S, so more can only help
            for one in served.clients(key):
                assert one.list_buckets()["Owner"]

    def test_a_killed_process_is_replaced(self, served, key):
        killed = served.children()[2]
        os.kill(killed, signal.SIGKILL)
        until(lambda: "s3_process_failed" in served.log(), seconds=WAIT_S, what=served.log)
        assert served.children()[2] != killed
        before = served.puts()
        for number, one in enumerate(served.clients(key)):
            one.create_bucket(Bucket=f"replaced{number}")
        wanted = {number: count + 1 for number, count in before.items()}
        until(lambda: served.puts() == wanted, seconds=WAIT_S, what=served.puts)


def test_every_process_finishes_its_requests_at_a_stop(cluster, key):
    with several(cluster) as served:
        children, s3 = served.children(), client(key, served.address)
        s3.create_bucket(Bucket="finished")
        for one in served.clients(key) * 3:  # so that the further processes relay their uploads
            one.put_object(Bucket="finished", Key="contended")
        names = [f"object{number}" for number in range(COUNT)]
        places = [{"Bucket": "finished", "Key": name} for name in names]
        uploads = [begin_to_put(s3.generate_presigned_url("put_object", p), 200) for p in places]
        for _ in range(COUNT):  # each process accepts its connections in order
            client(key, served.address).list_buckets()
        served.process.terminate()
        until(lambda: served.log().count("process_stop") == COUNT, seconds=WAIT_S, what=served.log)
        for upload in uploads:
            upload.send(b"x" * 100)
            assert upload.getresponse().status == 200
        assert served.process.wait(WAIT_S) == 0
    assert not any(map(processes.alive, children.values()))
    assert all(f"/finished/{name}" in served.log() for name in names)
    assert [(cluster.mount / "finished" / name).stat().st_size for name in names] == [200] * COUNT


def test_the_processes_serve_https_and_die_with_the_main_one(cluster, key, tmp_path):
    trusted = tmp_path / "ca.pem"
    trusted.write_text(admin(cluster, "s3", "ca"))
    options = "--s3-processes", COUNT, "--https"
    with serving(cluster, *options, scheme="https") as (process, address):
        served = Served(cluster, process, address, "")
        children = served.children().values()
        for one in served.clients(key, verify=trusted):
            one.list_buckets()
    until(lambda: not any(map(processes.alive, children)), seconds=WAIT_S, what=served.log)


@pytest.mark.acceptance
def test_every_process_renews_its_certificates_for_a_new_ca(cluster, key, tmp_path):
    trusted = tmp_path / "ca.pem"
    with several(cluster, "--https", scheme="https") as served:
        children, old = served.children(), admin(cluster, "s3", "ca")
        cfs("cluster", "rotate-ca", "--dir", cluster.state / "admin", timeout=4 * WAIT_S)
        trusted.write_text(admin(cluster, "s3", "ca"))
        assert old.strip() not in trusted.read_text()

        def create_buckets():
            """Connect once to each process, which needs the cluster to answer."""
            created = 0
            for number, one in enumerate(served.clients(key, verify=trusted)):
                with contextlib.suppress(SSLError):
                    created += bool(one.create_bucket(Bucket=f"renewed{number}"))
            return created == COUNT

        until(create_buckets, seconds=2 * WAIT_S, what=served.log)
        assert served.children() == children
        until(lambda: all(served.puts().values()), seconds=WAIT_S, what=served.puts)


@pytest.mark.acceptance
def test_a_removed_key_is_not_called_refused_while_a_gateway_hangs(cluster):
    with several(cluster) as served:
        until(lambda: "s3" in admin(cluster, "gateway", "list"), seconds=WAIT_S, what=served.log)
        access = new_key(cluster)["access"]
        with paused(served.process.pid):
            assert "may still accept it" in admin(cluster, "s3", "key", "remove", access)
