"""The container image as a trial S3 server: real podman and runc, and the AWS CLI."""

import os
import random
import re
import shutil

import pytest

from tests.system import podman
from tests.system.cluster import until
from tools.dist import image

pytestmark = [
    pytest.mark.acceptance,
    podman.NEEDED,
    pytest.mark.skipif(not shutil.which("aws"), reason="needs the AWS CLI"),
]
NAME = "localhost/cfs:test"
CONFINED = ("--cap-drop=all", "--security-opt=no-new-privileges", "--read-only")
CONTENT = random.Random(1).randbytes(9 << 20)
"""Long enough for a multipart upload."""


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    directory = tmp_path_factory.mktemp("image")
    image.of_checkout(directory / "cfs.tar", NAME)
    with podman.podman(directory / "storage") as started:
        started("load", "--input", directory / "cfs.tar")
        yield started


def serve(engine, name, *options):
    """Start the image's default command, and return its output once it has printed the key."""
    engine.run("--detach", "--replace", f"--name={name}", *CONFINED, *options, NAME)

    def output():
        done = engine("logs", name)
        assert engine("inspect", "--format={{.State.Running}}", name).stdout == "true\n", done
        return "s3: " in done.stdout and done.stdout + done.stderr

    return until(output, seconds=300, what="the S3 address is printed")


def aws(engine, key, *words, **options):
    names = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
    environment = dict(zip(names, key, strict=True)) | {
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "PATH": os.environ["PATH"],
    }
    endpoint = "--endpoint-url=http://127.0.0.1:9000"
    return engine.beside("aws", endpoint, "s3", *words, env=environment, **options)


def stop(engine, name):
    """Send SIGTERM, and check that the cluster stops in order, without SIGKILL."""
    engine("stop", "--time=60", name)
    assert engine("wait", name).stdout == "0\n"
    assert engine("logs", name).stdout.endswith("stopped gateway, storage1, meta1\n")


def test_objects_and_the_key_outlive_the_container_and_a_chosen_key_replaces_it(engine, tmp_path):
    volume, sent, received = "--volume=data:/var/lib/cfs", tmp_path / "sent", tmp_path / "received"
    sent.write_bytes(CONTENT)
    key = re.search(r"access key (\S+)  secret key (\S+)", serve(engine, "s3", volume)).groups()
    aws(engine, key, "mb", "s3://photos")
    aws(engine, key, "cp", sent, "s3://photos/cat")
    assert "storage1" in engine("exec", "s3", "cfs", "status").stdout
    stop(engine, "s3")

    assert key[1] in serve(engine, "s3", volume, "--hostname=another")
    aws(engine, key, "cp", "s3://photos/cat", "s3://photos/copy")
    engine("kill", "s3")

    chosen = ("trial", "a long secret")
    variables = (f"--env=CFS_S3_ACCESS_KEY={chosen[0]}", f"--env=CFS_S3_SECRET_KEY={chosen[1]}")
    assert chosen[1] not in serve(engine, "s3", volume, *variables)
    aws(engine, chosen, "cp", "s3://photos/copy", received)
    assert received.read_bytes() == CONTENT
    assert "InvalidAccessKeyId" in aws(engine, key, "ls", check=False).stderr
    stop(engine, "s3")


def test_any_user_can_serve_a_directory_and_a_dead_node_ends_the_container(engine, tmp_path):
    os.chown(tmp_path, 4242, 4242)
    options = ("--user=4242:4242", "--passwd=false", f"--volume={tmp_path}:/var/lib/cfs")
    key = re.search(r"access key (\S+)  secret key (\S+)", serve(engine, "own", *options)).groups()
    aws(engine, key, "mb", "s3://bucket")
    pid = (tmp_path / "storage1/run.pid").read_text().split()[0]
    engine("exec", "own", "kill", "-KILL", pid)
    assert engine("wait", "own").stdout == "3\n"
    assert "storage1 has ended (its process was killed)" in engine("logs", "own").stderr


def test_a_signal_during_the_first_start_leaves_a_usable_volume(engine):
    volume = "--volume=interrupted:/var/lib/cfs"
    engine.run("--detach", "--name=early", *CONFINED, volume, NAME)
    path = engine("volume", "inspect", "--format={{.Mountpoint}}", "interrupted").stdout.strip()
    until(lambda: os.access(f"{path}/meta1/run.pid", os.F_OK), seconds=120, what="a node starts")
    engine("stop", "--time=60", "early")
    assert engine("wait", "early").stdout == "0\n"
    serve(engine, "early", volume)
    stop(engine, "early")
