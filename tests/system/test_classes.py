"""Storage classes on real clusters, whose storage nodes each have a large disk and a small SSD."""

import errno
import json
import os
import random
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import boto3
import pytest

from tests.system import redundancy
from tests.system.cluster import LENIENT, cfs, run, until
from tests.system.conftest import running
from tests.system.console import chromium, show, sign_in_link, visit
from tests.system.nodes import configure, stop
from tests.system.runbook import runbook
from tests.system.test_secondary import Site
from tests.system.under_load import kill, start, under_load

MIB = 1 << 20
WAIT_S = 150
SSD_MIB = 128
ROLE = Path(__file__).parents[2] / "deploy/ansible/roles/cfs"


def command(cluster, *words, **options):
    return cfs(*words, "--dir", cluster.state / "admin", **options)


def answer(cluster, *words):
    return json.loads(command(cluster, *words, "--json").stdout)


def create(cluster, name, disks, profile):
    return answer(cluster, "class", "create", name, "--disks", disks, "--profile", profile)


def write(path, size=MIB):
    """Write a file whose contents follow from its name, and return them."""
    path.parent.mkdir(parents=True, exist_ok=True)
    data = random.Random(path.name).randbytes(size)
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    return data


def held_in(cluster, path):
    """Return the storage classes and encodings of a file's segments."""
    rows = answer(cluster, "explain", path)["segments"]
    return {f"{row['storage_class']} {row['form']}" for row in rows}


def arrives(cluster, path, where):
    until(
        lambda: held_in(cluster, path) == {where},
        seconds=WAIT_S,
        what=lambda: f"{path} is in {held_in(cluster, path)}, not in {where}",
    )


def stored_on(cluster, disk_class):
    disks = answer(cluster, "class", "disks")["disks"]
    return sum(disk["stored"] for disk in disks if disk["disk_class"] == disk_class)


def capacity(path):
    info = os.statvfs(path)
    return info.f_blocks * info.f_frsize


def test_a_directory_moves_to_its_class_and_new_files_follow(tmp_path):
    with running(tmp_path, "--meta", 1, "--shards", 1, "--groups", 4) as cluster:
        tree = cluster.mount / "tree"
        old = write(tree / "below/old")
        assert "classes" not in cluster.status()
        assert create(cluster, "safe", "any", "1+2")["changed"]
        # The worker's first pass follows the first class, and could do the job's work.
        until(lambda: answer(cluster, "class", "list")["bytes"], seconds=WAIT_S, what="a census")
        summary = command(cluster, "class", "assign", tree, "safe").stdout
        write(tree / "below/new")
        for name in ("old", "new"):
            assert held_in(cluster, tree / "below" / name) == {"safe 3 copies"}
        assert "moved 1.0 MiB" in summary
        assert capacity(tree) == pytest.approx(capacity(cluster.mount) / 2, rel=0.1)
        kill(cluster, "storage1", "storage2")
        assert (tree / "below/old").read_bytes() == old


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    """Four storage nodes, whose first disks are `hdd`. Each has a tmpfs as its `ssd`."""
    base = tmp_path_factory.mktemp("classes")
    options = ("--storage", 4, "--shards", 2, "--groups", 8)
    with ExitStack() as stack:
        ssds = {f"storage{n}": base.with_name(f"{base.name}-ssd{n}") for n in range(1, 5)}
        for ssd in ssds.values():
            ssd.mkdir()
            run("mount", "-t", "tmpfs", "-o", f"size={SSD_MIB}m", "tmpfs", ssd)
            stack.callback(run, "umount", "-l", ssd)
        cluster = stack.enter_context(running(base, *options))
        stop(cluster, *ssds)
        for name, ssd in ssds.items():
            disks = json.dumps(["disk", str(ssd)])
            configure(cluster, name, "storage", disks=disks, reserve_bytes=8 * MIB)
        cluster.up()
        until(
            lambda: len(answer(cluster, "class", "disks")["disks"]) == 8,
            seconds=WAIT_S,
            what="all disks are reported",
        )
        for name, ssd in ssds.items():
            command(cluster, "class", "label", name, "hdd")
            command(cluster, "class", "label", name, "ssd", "--disk", ssd)
        cluster.settle(seconds=WAIT_S)
        cluster.ssds = ssds
        yield cluster


@pytest.fixture
def classed(mixed):
    """The same cluster with the classes of the manual on /archive and /scratch."""
    listed = answer(mixed, "class", "list")
    known = {each["name"] for each in listed["classes"]}
    for name, disks, profile, path in (
        ("archive", "hdd", "2+2", mixed.mount / "archive"),
        ("fast", "ssd", "2+1", mixed.mount / "scratch"),
    ):
        if name not in known:
            create(mixed, name, disks, profile)
        if f"/{path.name}" not in listed["directories"]:
            path.mkdir(exist_ok=True)
            command(mixed, "class", "assign", path, name)
    return mixed


@pytest.mark.acceptance
def test_the_runbook_under_load_with_nodes_killed_halfway(mixed):
    archive, scratch = mixed.mount / "archive", mixed.mount / "scratch"
    small = {"large_bytes": 4 * MIB, "pause_s": 1.0}
    with (
        under_load(mixed, "archive", **small) as load,
        under_load(mixed, "scratch", **small),
        runbook("storage-classes.md", mixed) as step,
    ):
        probes = {path: write(path / f"probe-{path.name}") for path in (archive, scratch)}
        for expected in ("disks", "label", "create archive", "create fast"):
            step(expected)
        slowly = ("--detach", "--max-rate", "1M")
        job = answer(mixed, "class", "assign", archive, "archive", *slowly)["id"]

        def halfway():
            (row,) = (row for row in redundancy.jobs(mixed) if row["id"] == job)
            assert row["state"] == "running"
            return row["done"]

        until(halfway, seconds=WAIT_S, what="the job moves data")
        (leader,) = (
            node["name"]
            for node in mixed.status()["nodes"]
            for group in node["heartbeat"]["groups"]
            if (group["group"], group["role"]) == (0, "leader")
        )
        load.crash("storage2", leader)
        command(mixed, "admin", "job", "attach", job, timeout=WAIT_S)
        for expected in ("assign /cfs/archive", "assign /cfs/scratch"):
            step(expected)
        until(lambda: answer(mixed, "class", "list")["bytes"], seconds=WAIT_S, what="a walk")
        step("list")
        step("--descend-to")
    arrives(mixed, archive / "probe-archive", "archive 2+2")
    arrives(mixed, scratch / "probe-scratch", "fast 2+1")
    assert all((p / f"probe-{p.name}").read_bytes() == data for p, data in probes.items())
    assert capacity(scratch) < 4 * SSD_MIB * MIB < capacity(archive)
    assert "class fast: 2+1 on ssd disks" in command(mixed, "status").stdout
    assert "ssd disks (fast): " in command(mixed, "admin", "forecast").stdout
    audit = command(mixed, "admin", "audit").stdout
    assert all(name in audit for name in ("disks_label", "class_create", "class_assign"))


@pytest.mark.acceptance
def test_renames_clones_links_and_snapshots(classed):
    archive, scratch = classed.mount / "archive", classed.mount / "scratch"
    contents = {name: write(scratch / name) for name in ("d/renamed", "c/cloned", "linked", "twin")}
    command(classed, "snapshot", "create", "before", scratch)
    (scratch / "d").rename(archive / "d")
    command(classed, "clone", scratch / "c", archive / "c")
    os.link(scratch / "linked", archive / "linked")
    write(archive / "twin")
    assert held_in(classed, archive / "twin") == {"archive 2+2"}, "no weaker copy is reused"
    for path in (archive / "d/renamed", scratch / "c/cloned", scratch / "linked"):
        arrives(classed, path, "archive 2+2")
    shutil.rmtree(archive / "c")
    (archive / "linked").unlink()
    for path in (scratch / "c/cloned", scratch / "linked"):
        arrives(classed, path, "fast 2+1")
    with classed.mounted(classed.state.parent / "fresh") as fresh:
        for name, data in contents.items():
            assert (fresh / "scratch/.snapshots/before" / name).read_bytes() == data
    command(classed, "snapshot", "delete", "before")


@pytest.mark.acceptance
def test_s3_objects_and_new_keys_keep_to_the_class(classed):
    key = json.loads((classed.state / "admin/s3-key.json").read_text())
    s3 = boto3.client(
        "s3",
        endpoint_url=key["address"],
        region_name="us-east-1",
        aws_access_key_id=key["access"],
        aws_secret_access_key=key["secret"],
    )
    data = random.Random(1).randbytes(6 * MIB)
    s3.put_object(Bucket="archive", Key="s3/whole", Body=data[:MIB])
    target = {"Bucket": "archive", "Key": "s3/parts"}
    target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
    part = {"PartNumber": 1, "ETag": s3.upload_part(**target, PartNumber=1, Body=data)["ETag"]}
    s3.complete_multipart_upload(**target, MultipartUpload={"Parts": [part]})
    paths = [classed.mount / "archive/s3" / name for name in ("whole", "parts")]
    assert [held_in(classed, path) for path in paths] == [{"archive 2+2"}] * 2
    command(classed, "key", "rotate", "--reseal", timeout=WAIT_S)
    assert all(where.startswith("archive ") for where in held_in(classed, paths[1]))
    assert s3.get_object(Bucket="archive", Key="s3/parts")["Body"].read() == data


@pytest.mark.acceptance
def test_a_full_class_refuses_writes_and_the_others_go_on(classed):
    filling = classed.mount / "scratch/filling"
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):  # noqa: PT012
        for number in range(4 * SSD_MIB // 16):
            write(filling / f"filler-{number}", 16 * MIB)
    assert stored_on(classed, "ssd") > 3 * SSD_MIB * MIB
    waiting = classed.mount / "archive/waiting"
    data = write(waiting / "file", 24 * MIB)
    job = answer(classed, "class", "assign", waiting, "fast", "--detach")["id"]
    until(
        lambda: "cannot move into the storage class fast" in str(classed.status()["problems"]),
        seconds=WAIT_S,
        what=lambda: classed.status()["problems"],
    )
    shutil.rmtree(filling)
    command(classed, "admin", "job", "attach", job, timeout=WAIT_S)
    assert held_in(classed, waiting / "file") == {"fast 2+1"}
    assert (waiting / "file").read_bytes() == data


@pytest.mark.acceptance
def test_a_lost_node_is_rebuilt_on_the_disks_of_each_class(classed):
    path = classed.mount / "scratch/rebuilt"
    data = write(path, 24 * MIB)
    kill(classed, "storage4")
    until(lambda: redundancy.state_of(classed, "storage4") == "down", seconds=WAIT_S, what="down")
    before = stored_on(classed, "hdd")
    command(classed, "node", "out", "storage4", timeout=WAIT_S)

    def survives():
        return {each["name"]: each["survives"] for each in classed.status()["classes"]}

    until(lambda: survives()["fast"] == 1, seconds=WAIT_S, what=survives)
    assert survives()["archive"] == 1, "2+2 needs the fourth node"
    assert stored_on(classed, "hdd") < before + 4 * MIB
    kill(classed, "storage1")
    with classed.mounted(classed.state.parent / "degraded") as fresh:
        assert (fresh / "scratch/rebuilt").read_bytes() == data
    start(classed, "storage1", "storage4")
    classed.settle(seconds=WAIT_S)
    command(classed, "admin", "scrub", timeout=WAIT_S)
    command(classed, "admin", "fsck", timeout=WAIT_S)


@pytest.mark.acceptance
def test_fragments_follow_the_labels_and_a_drain_keeps_to_them(classed):
    def on_first_node():
        disks = answer(classed, "class", "disks")["disks"]
        return {Path(d["disk"]) == ssd: d["stored"] for d in disks if d["node"] == "storage1"}

    def label(first, second):
        command(classed, "class", "label", "storage1", first)
        command(classed, "class", "label", "storage1", second, "--disk", ssd)

    ssd, path = classed.ssds["storage1"], classed.mount / "scratch/relabelled"
    data = write(path, 24 * MIB)
    refused = command(classed, "node", "drain", "storage1", "--disk", ssd, check=False)
    assert "is the last ssd disk of storage1" in refused.stderr
    command(classed, "admin", "set", "uneven_share", 0)  # the labels would start a rebalance
    until(lambda: on_first_node()[True] > 4 * MIB, seconds=WAIT_S, what=on_first_node)
    label("ssd", "spare")
    until(lambda: on_first_node()[True] < MIB, seconds=WAIT_S, what=on_first_node)
    label("hdd", "ssd")
    until(lambda: on_first_node()[True] > 4 * MIB, seconds=WAIT_S, what=on_first_node)
    with classed.mounted(classed.state.parent / "sorted") as fresh:
        assert (fresh / "scratch/relabelled").read_bytes() == data
    command(classed, "admin", "scrub", timeout=WAIT_S)


@pytest.mark.acceptance
def test_the_console_assigns_a_class(classed):
    write(classed.mount / "web/page")
    link = sign_in_link(classed, "cat", "administrator")["link"]
    with chromium() as browser, visit(browser, link) as page:
        show(page, "classes")
        page.get_by_role("button", name="Assign").click()
        page.locator("dialog input[name=path]").fill("/web")
        page.locator("dialog input[name=name]").fill("archive")
        page.get_by_text('cfs class assign --detach "$MOUNT"/web archive').wait_for()
        page.locator("dialog footer button").last.click()
        page.locator("span.file", has_text="/web").wait_for()
        show(page, "reduction")
        page.get_by_text("ssd disks, ").wait_for()
    arrives(classed, classed.mount / "web/page", "archive 2+2")


@pytest.mark.acceptance
@pytest.mark.skipif(not shutil.which("ansible-playbook"), reason="needs Ansible")
def test_ansible_sets_classes_and_a_second_run_changes_nothing(tmp_path):
    with running(tmp_path / "cluster", "--meta", 1, "--shards", 1, "--groups", 4) as cluster:
        write(cluster.mount / "deployed/file")
        hosts = {f"m{n}": {"cfs_disk_classes": {}} for n in range(3)}
        for name, variables in hosts.items():
            redundancy.add(cluster, f"{name}-disk")
            variables["cfs_disk_classes"][str(cluster.state / f"{name}-disk/disk")] = "nvme"
        descent = {"descend_to": "cold", "after": "30d"}
        variables = {
            "cfs_admin_option": f"--dir={cluster.state}/admin",
            "cfs_site_machines": [{"id": name, "name": name} for name in hosts],
            "cfs_storage_classes": [
                {"name": "hot", "disks": "nvme", "profile": "2+1", **descent},
                {"name": "cold", "disks": "any", "profile": "2+2"},
            ],
            "cfs_directories": [{"path": "deployed", "storage_class": "hot"}, {"path": "other"}],
        }
        tasks = [
            {"include_role": {"name": str(ROLE), "tasks_from": name}}
            for name in ("classes", "assign")
        ]
        play = {"hosts": "m0", "connection": "local", "gather_facts": False, "tasks": tasks}
        (tmp_path / "play.json").write_text(json.dumps([play]))
        (tmp_path / "hosts.json").write_text(json.dumps({"all": {"hosts": hosts}}))
        words = ("-i", tmp_path / "hosts.json", "-e", json.dumps(variables), tmp_path / "play.json")
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        options = {"env": {**os.environ, "PATH": path}, "stdin": subprocess.DEVNULL}
        options["timeout"] = WAIT_S * LENIENT
        assert "changed=4" in run("ansible-playbook", *words, **options).stdout
        arrives(cluster, cluster.mount / "deployed/file", "hot 2+1")
        assert "changed=0" in run("ansible-playbook", *words, **options).stdout
        assert "descends to cold after 30d" in command(cluster, "status").stdout


@pytest.mark.acceptance
def test_the_second_site_and_a_restored_backup_define_classes_for_themselves(tmp_path):
    a, b, c = (Site(tmp_path / name, f"site-{name}") for name in "abc")
    pair = ("--meta", 1, "--storage", 2, "--profile", "1+0", "--groups", 4, "--shards", 1)
    with ExitStack() as stack:
        for site in (a, b, c):
            stack.callback(site.down)
        a.up("--name", a.name, *pair)
        create(a, "other", "any", "1+1")
        create(a, "safe", "any", "1+1")
        contents = {"early": write(a.mount / "tree/early")}
        command(a, "class", "assign", a.mount / "tree", "safe")
        b.follow(a)
        redundancy.add(b, "storage2")
        create(b, "safe", "any", "1+1")  # it has another number here
        arrives(b, "/tree/early", "safe 2 copies")
        contents["late"] = write(a.mount / "tree/late")
        b.catch_up(a)
        (row,) = answer(b, "explain", "/tree/late")["segments"]
        assert row["storage_class"] == "safe"
        b.admin("failover", b.name)
        contents["after"] = write(b.mount / "tree/after")
        a.catch_up(b)
        assert held_in(a, "/tree/after") == held_in(b, "/tree/after") == {"safe 2 copies"}

        b.admin("backup", "create", tmp_path / "backup")
        c.up(*pair)
        cfs("umount", c.mount)
        key = b.state / "meta1/master.key"
        c.admin("backup", "restore", tmp_path / "backup", "--master-key", key)
        c.up()
        create(c, "safe", "any", "1+1")
        arrives(c, "/tree/early", "safe 2 copies")
        assert answer(c, "class", "list")["directories"] == {"/tree": "safe"}
        for site in (a, b, c):
            assert {p.name: p.read_bytes() for p in (site.mount / "tree").iterdir()} == contents
