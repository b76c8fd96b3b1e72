"""The CSI driver under real kubelets. The tests share one cluster."""

import json
import re

import pytest

from tests.kubernetes import images, manual, workloads
from tests.kubernetes.cluster import WAIT_S
from tests.kubernetes.workloads import (
    STATE,
    SYSTEM,
    await_daemon,
    await_progress,
    check_writer,
    claim,
    container_id,
    daemon,
    driver_pod,
    inside,
    lines,
    manifest,
    pod,
    restarts,
    start,
    start_writer,
)
from tests.system.cluster import until

pytestmark = pytest.mark.acceptance


def test_the_sandbox_has_no_route_out(kubernetes):
    assert kubernetes.control.run("ip", "route", "show", "default").stdout == ""
    links = json.loads(kubernetes.control.run("ip", "-json", "link").stdout)
    assert all(link["ifname"] == "lo" or link["ifname"].startswith("veth") for link in links)


def test_the_first_pod_of_the_manual(kubernetes):
    assert "kubeletDirectory" in manual.run(kubernetes, "helm show values")
    assert "provisioner" not in manual.run(kubernetes, "cfs status")
    manual.run(kubernetes, "kubectl apply")
    kubernetes.wait("condition=Ready", "pod/first")
    assert "ProvisioningSucceeded" in manual.run(kubernetes, "kubectl describe")
    assert "process_start" in manual.run(kubernetes, "kubectl logs")
    shown = manual.run(kubernetes, "kubectl exec")
    assert shown.split()[-5:] == ["1.0G", "0", "1.0G", "0%", "/data"]
    made = inside(kubernetes, "first", "touch /data/new; stat -c %u:%g:%a /data/new", "shell")
    assert made.stdout == "1000:2000:664\n"


def test_the_storage_class_of_the_manual(kubernetes):
    (kubernetes.base / "classes.yaml").write_text(manual.example("storageClasses:"))
    manual.run(kubernetes, "--values classes.yaml")
    workloads.settle(kubernetes)
    assert kubernetes.get("storageclass", "research")["parameters"]["storageClass"] == "fast"
    assert kubernetes.get("storageclass", "cfs")["provisioner"] == "csi.cfs"


def test_csi_sanity(kubernetes):
    controller = driver_pod(kubernetes, "controller")
    node, home = kubernetes.nodes[controller["spec"]["nodeName"]], "/var/lib/kubelet"
    shared = f"{home}/pods/{controller['metadata']['uid']}/volumes/kubernetes.io~empty-dir/socket"
    node.run("ln", "-sf", f"{shared}/csi.sock", "/run/controller.sock")  # a shorter path
    done = node.run(
        "csi-sanity",
        f"--csi.endpoint=unix://{home}/plugins/csi.cfs/csi.sock",
        "--csi.controllerendpoint=unix:///run/controller.sock",
        f"--csi.mountdir={home}/sanity-mount",
        f"--csi.stagingdir={home}/sanity-staging",
        "--ginkgo.no-color",
        f"--ginkgo.json-report={kubernetes.base / 'sanity.json'}",
        timeout=1800,
    )
    summary = re.search(r"SUCCESS! -- (\d+) Passed \| 0 Failed.*", done.stdout)
    print(summary[0])
    assert int(summary[1]) >= 58
    specs = json.loads((kubernetes.base / "sanity.json").read_text())[0]["SpecReports"]
    reasons = {spec["Failure"]["Message"] for spec in specs if spec["State"] == "skipped"}
    not_advertised = "NodeStage|NodeUnstage|NodeExpand|GroupController|Modify|Controller.?(Unp|P)ub"
    assert not [reason for reason in reasons if not re.search(not_advertised, reason)]


def test_pods_on_two_nodes_share_a_claim(kubernetes):
    shared = {"/data": "shared"}
    start(
        kubernetes,
        claim("shared", "16Mi"),
        pod("ann", "one", shared, workloads.WRITER, runAsUser=1000, fsGroup=2000),
        pod("bob", "two", shared, runAsUser=1001, fsGroup=2000),
        pod("reader", "two", shared, read_only={"/data"}),
    )
    inside(kubernetes, "ann", "echo ann >/data/file")
    inside(kubernetes, "bob", "echo bob >>/data/file")
    assert lines(kubernetes, "ann", "/data/file") == ["ann", "bob"]
    assert lines(kubernetes, "reader", "/data/file") == ["ann", "bob"]
    assert "Read-only" in inside(kubernetes, "reader", "touch /data/x", check=False).stderr
    assert inside(kubernetes, "bob", "flock -n -E 75 /data/log true", check=False).returncode == 75

    fill = "dd if=/dev/urandom of=/data/large bs=1M count=24 conv=fsync"
    assert "quota exceeded" in inside(kubernetes, "bob", fill, check=False).stderr
    kubernetes.apply(claim("shared", "48Mi"))
    kubernetes.wait("jsonpath={.status.capacity.storage}=48Mi", "pvc/shared")
    inside(kubernetes, "bob", fill)

    def reported():
        page = kubernetes.kubectl("get", "--raw=/api/v1/nodes/two/proxy/metrics").stdout
        found = dict(re.findall(r'kubelet_volume_stats_(\w+){.*"shared"} (\S+)', page))
        return float(found.get("capacity_bytes", 0)) == 48 << 20 and found

    statistics = until(reported, seconds=WAIT_S, what="the kubelet reports the new size")
    assert statistics["health_status_abnormal"] == "0"


def test_clones_snapshots_and_deletion(kubernetes):
    start(kubernetes, claim("source"), pod("source", "one", {"/data": "source"}, runAsUser=1000))
    inside(kubernetes, "source", "echo monday >/data/day")
    api, source = "snapshot.storage.k8s.io", {"persistentVolumeClaimName": "source"}
    wanted = {"volumeSnapshotClassName": "cfs", "source": source}
    kubernetes.apply(manifest("VolumeSnapshot", "monday", f"{api}/v1", spec=wanted))
    kubernetes.wait("jsonpath={.status.readyToUse}=true", "volumesnapshot/monday")
    inside(kubernetes, "source", "echo tuesday >/data/day")
    start(
        kubernetes,
        claim("clone", dataSource={"kind": "PersistentVolumeClaim", "name": "source"}),
        claim("old", dataSource={"apiGroup": api, "kind": "VolumeSnapshot", "name": "monday"}),
        pod("copies", "two", {"/clone": "clone", "/old": "old"}, runAsUser=1000),
    )
    inside(kubernetes, "copies", "echo wednesday >>/clone/day")
    assert lines(kubernetes, "copies", "/old/day /clone/day") == ["monday", "tuesday", "wednesday"]
    assert lines(kubernetes, "source", "/data/day") == ["tuesday"]
    kubernetes.kubectl("delete", "pods,volumesnapshots,persistentvolumeclaims", "--all")
    kubernetes.wait("delete", "persistentvolumes,volumesnapshotcontents", "--all")
    name = driver_pod(kubernetes, "controller")["metadata"]["name"]
    logs = kubernetes.kubectl("logs", SYSTEM, name, "--all-containers").stdout
    assert not [line for line in logs.splitlines() if "forbidden" in line]


def test_a_static_volume_and_a_claim_in_another_cfs_volume(kubernetes):
    kubernetes.cfs("volume", "create", "team")
    kubernetes.cfs("node", "token", "--role=provisioner", "--name=k8s", "--volume=default,team")
    class_ = manifest("StorageClass", "team", "storage.k8s.io/v1", provisioner="csi.cfs")
    static = {
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteMany"],
        "mountOptions": ["noexec"],
        "csi": {"driver": "csi.cfs", "volumeHandle": "team:/"},
    }
    start(
        kubernetes,
        class_ | {"parameters": {"volume": "team"}},
        manifest("PersistentVolume", "whole", spec=static),
        claim("whole", storageClassName="", volumeName="whole"),
        claim("part", storageClassName="team"),
        pod("team", "two", {"/whole": "whole", "/part": "part"}),
    )
    inside(kubernetes, "team", "cp /bin/busybox /part/true; /part/true")
    (found,) = inside(kubernetes, "team", "find /whole -name true").stdout.split()
    assert "Permission denied" in inside(kubernetes, "team", found, check=False).stderr
    assert daemon(kubernetes, "two", "team")[0]
    assert not daemon(kubernetes, "one", "team")[0]
    kubernetes.kubectl("delete", "pod/team", "pvc/whole", "persistentvolume/whole")


def test_root_in_a_pod_sees_only_its_claim(kubernetes):
    start(
        kubernetes,
        claim("mine"),
        claim("theirs"),
        pod("mine", "one", {"/data": "mine"}, image=images.CFS, runAsUser=0),
        pod("theirs", "one", {"/data": "theirs"}),
    )
    inside(kubernetes, "theirs", "echo 1 >/data/private; echo 2 >/data/gone; sync /data/gone")
    inside(kubernetes, "mine", "echo 3 >/data/own; sync /data/own")
    kubernetes.cfs("snapshot", "create", "all")
    inside(kubernetes, "theirs", "rm /data/gone")
    found = inside(
        kubernetes, "mine", "find /data /data/.snapshots /data/.snapshots/all/.. -type f"
    )
    assert {path.rpartition("/")[2] for path in found.stdout.split()} == {"own"}
    inside(kubernetes, "mine", "test ! -e /data/.snapshots/.trash")
    cloned = inside(kubernetes, "mine", "cfs clone /data/own /data/copy", check=False)
    assert "refuses control requests" in cloned.stderr
    kubernetes.cfs("snapshot", "delete", "all")


def test_pods_do_not_notice_when_the_pods_of_the_driver_are_deleted(kubernetes):
    start_writer(kubernetes)
    for components in (["mount"], ["node"], ["mount", "node"]):
        pid = daemon(kubernetes, "one")[0] if "mount" in components else 0
        names = [driver_pod(kubernetes, name, "one")["metadata"]["name"] for name in components]
        kubernetes.kubectl("delete", "pod", SYSTEM, *names)
        workloads.settle(kubernetes)
        await_daemon(kubernetes, "one", other_than=pid)
        check_writer(kubernetes, errors_max=0)


def test_pods_keep_running_when_a_container_of_the_driver_is_killed(kubernetes):
    start_writer(kubernetes)
    plugin = driver_pod(kubernetes, "node", "one")
    both = [container_id(plugin, name) for name in ("plugin", "standby")]
    workloads.kill_containers(kubernetes, "one", *both)
    until(
        lambda: container_id(driver_pod(kubernetes, "node", "one"), "standby") not in both,
        seconds=WAIT_S,
        what="the standby is restarted",
    )
    workloads.settle(kubernetes)
    check_writer(kubernetes, errors_max=0)
    for kills in (1, 2):
        pid, container = daemon(kubernetes, "one")
        workloads.kill_containers(kubernetes, "one", container)
        await_daemon(kubernetes, "one", other_than=pid)
        # A write in flight fails, and the loss is reported at the next write and the next fsync.
        check_writer(kubernetes, errors_max=3 * kills)


def test_restarted_containers_recover_from_the_loss_of_all_holders(kubernetes):
    probed = pod("probed", "one", {"/data": "kept"}, "while ls /data/; do sleep 1; done")
    start(kubernetes, claim("kept"), probed)
    inside(kubernetes, "probed", "echo kept >/data/file; sync /data/file")
    uid, (pid, container) = restarts(kubernetes, "probed")[0], daemon(kubernetes, "one")
    standby = container_id(driver_pod(kubernetes, "node", "one"), "standby")
    first = container_id(kubernetes.get("pod", "probed"), "main")
    workloads.kill_containers(kubernetes, "one", container, standby)
    await_daemon(kubernetes, "one", other_than=pid)
    until(
        lambda: inside(kubernetes, "probed", "cat /data/file", check=False).stdout == "kept\n",
        seconds=WAIT_S,
        what=kubernetes.warnings,
    )
    until(
        lambda: container_id(kubernetes.get("pod", "probed"), "main") != first,
        seconds=WAIT_S,
        what="the pod's status shows the new container",
    )
    assert restarts(kubernetes, "probed")[0] == uid
    workloads.settle(kubernetes)


def check_commits(kubernetes, name, acknowledged=None):
    """Check that the database commits, and has every transaction that it has acknowledged."""
    await_progress(kubernetes, name, "/shared/acknowledged", "client")
    acknowledged = acknowledged or lines(kubernetes, name, "/shared/acknowledged", "client")
    checks = (
        "create extension if not exists amcheck",
        "select bt_index_check('commits_pkey', true)",
        "select id from commits",
    )
    query = "psql -h /shared -qAt -v ON_ERROR_STOP=1 " + " ".join(f'-c "{sql}"' for sql in checks)
    assert set(acknowledged) <= set(inside(kubernetes, name, query, "client").stdout.split())
    return acknowledged


def await_checkpoint(kubernetes, name):
    """Make the database sync its files now, and wait for its recovery if that reports a loss."""

    def succeeds():
        done = inside(kubernetes, name, "psql -h /shared -qc checkpoint", "client", check=False)
        print(done.stderr, end="")
        return not done.returncode

    until(succeeds, seconds=WAIT_S, what=f"{name} completes a checkpoint")


def test_postgresql_through_an_upgrade_and_killed_daemons(kubernetes):
    start(kubernetes, claim("database", "1Gi"), workloads.database("postgres", "one"))
    check_commits(kubernetes, "postgres")
    uid, pid = restarts(kubernetes, "postgres")[0], daemon(kubernetes, "one")[0]
    workloads.tag_next_image(kubernetes)
    manual.run(kubernetes, "--set image=registry.example/cfs:NEW")
    workloads.settle(kubernetes)
    await_daemon(kubernetes, "one", other_than=pid)
    check_commits(kubernetes, "postgres")
    assert lines(kubernetes, "postgres", "/shared/errors", "client") == []
    assert restarts(kubernetes, "postgres") == (uid, 0)

    for whole_container in (False, False, True):
        pid, container = daemon(kubernetes, "one")
        if whole_container:
            workloads.kill_containers(kubernetes, "one", container)
        else:
            kubernetes.nodes["one"].run("sh", "-c", f"kill -9 {pid}")
        await_daemon(kubernetes, "one", other_than=pid)
        await_checkpoint(kubernetes, "postgres")
        acknowledged = check_commits(kubernetes, "postgres")
    after = restarts(kubernetes, "postgres")
    print(f"{len(acknowledged)} commits, {after[1]} restarts of the container")
    assert after[0] == uid

    kubernetes.kubectl("delete", "pod/postgres")
    start(kubernetes, workloads.database("moved", "two"))
    check_commits(kubernetes, "moved", acknowledged)


def test_a_node_recovers_from_a_power_failure(kubernetes):
    start(
        kubernetes,
        claim("stays"),
        pod("stays", "one", {"/data": "stays"}),
        pod("leaves", "one", {"/data": "stays"}),
    )
    inside(kubernetes, "stays", "echo before >/data/file; sync /data/file")
    node = kubernetes.nodes["one"]
    node.power_off()
    kubernetes.kubectl("delete", "pod/leaves", "--wait=false")
    kubernetes.boot("one")
    until(
        lambda: inside(kubernetes, "stays", "cat /data/file", check=False).stdout == "before\n",
        seconds=WAIT_S,
        what=kubernetes.warnings,
    )
    kubernetes.wait("delete", "pod/leaves")
    assert len(list((node.state / STATE.removeprefix("/var/")).glob("volumes/*/users/*"))) == 1
    workloads.settle(kubernetes)


def driver_memory(kubernetes, node):
    """Return the bytes that the driver's pods on a node hold, apart from the page cache."""
    total = 0
    for component in ("mount", "node"):
        uid = driver_pod(kubernetes, component, node)["metadata"]["uid"]
        path = f"/sys/fs/cgroup/memory/kubepods/burstable/pod{uid}/memory.stat"
        counters = dict(map(str.split, kubernetes.nodes[node].run("cat", path).stdout.splitlines()))
        total += int(counters["total_rss"]) + int(counters["total_shmem"])
    return total


def test_200_claims_cost_a_node_little_more_memory_than_one(kubernetes):
    start(kubernetes, claim("single"), pod("single", "one", {"/data": "single"}))
    with_one = driver_memory(kubernetes, "one")
    groups = {f"many-{p}": [f"c{p}-{number}" for number in range(50)] for p in range(4)}
    for name, claims in groups.items():
        holder = pod(name, "one", {f"/data/{key}": key for key in claims})
        start(kubernetes, *map(claim, claims), holder)
        inside(kubernetes, name, "for d in /data/*; do echo $d >$d/name; sync $d/name; df $d; done")
    table = kubernetes.nodes["one"].run("cat", "/proc/self/mountinfo").stdout
    assert len(re.findall(r"/pods/.* fuse.cfs ", table)) == 201
    with_all = driver_memory(kubernetes, "one")
    print(f"the driver's pods hold {with_one / 1e6:.1f} MB, and {with_all / 1e6:.1f} MB with 200")
    assert with_one < 100e6  # measured: 92.5 MB, and 7.6 MB more with 200 claims
    assert with_all - with_one < 12e6


def test_the_driver_can_read_no_secret(kubernetes):
    account = "--as=system:serviceaccount:kube-system:cfs-controller"
    for action in ("get secrets", "list pods", "list nodes", "update leases/kube-scheduler"):
        asked = kubernetes.kubectl("auth", "can-i", *action.split(), account, SYSTEM, check=False)
        assert asked.stdout == "no\n"
