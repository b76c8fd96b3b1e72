"""Claims that move, rollbacks, and new tokens and clusters, under real kubelets.

A test that moves the driver to another CFS cluster leaves it there.
"""

import pytest

from tests.kubernetes import images, manual, workloads
from tests.kubernetes.cluster import WAIT_S
from tests.kubernetes.workloads import (
    SYSTEM,
    await_daemon,
    await_output,
    await_refusal,
    check_writer,
    claim,
    container_id,
    daemon,
    driver_pod,
    inside,
    lines,
    pod,
    start,
    start_writer,
)
from tests.system.cluster import until

pytestmark = pytest.mark.acceptance
ONCE = {"accessModes": ["ReadWriteOnce"]}
PROBED = "while ls /data/ >/dev/null; do sleep 1; done"
"""Exits when its mount is lost, so that the container restarts."""


def test_access_modes(kubernetes):
    claims = {"/once": "once", "/a": "readers-first", "/b": "once-first"}
    start(
        kubernetes,
        claim("once", **ONCE),
        claim("readers-first", accessModes=["ReadOnlyMany", "ReadWriteMany"]),
        claim("once-first", accessModes=["ReadWriteOnce", "ReadWriteMany"]),
        pod("old", "one", claims),
        pod("neighbour", "one", {"/once": "once"}),
        pod("remote", "two", {"/a": "readers-first", "/b": "once-first"}),
    )
    inside(kubernetes, "old", "echo old | tee /once/file /a/file /b/file")
    inside(kubernetes, "remote", "echo remote | tee -a /a/file /b/file")
    assert lines(kubernetes, "old", "/a/file /b/file") == ["old", "remote"] * 2
    kubernetes.apply(pod("new", "two", {"/once": "once"}))
    await_refusal(kubernetes, "new", "k8s/one/default has it")
    kubernetes.kubectl("delete", "pod/old", "pod/neighbour")
    kubernetes.wait("condition=Ready", "pod/new")
    assert lines(kubernetes, "new", "/once/file") == ["old"]


def test_the_output_of_a_finished_pod_and_the_claim_of_a_dead_node_move(kubernetes):
    job = pod("job", "one", {"/data": "output"}, "for n in $(seq 50); do seq 9999 >/data/$n; done")
    job["spec"]["restartPolicy"] = "Never"
    start(
        kubernetes,
        claim("output"),
        claim("held", **ONCE),
        pod("holder", "one", {"/data": "held"}),
        pod("bystander", "one", {"/data": "output"}),
    )
    inside(kubernetes, "holder", "echo kept >/data/file; sync /data/file")
    kubernetes.apply(job)
    kubernetes.wait("jsonpath={.status.phase}=Succeeded", "pod/job")
    kubernetes.kubectl("delete", "pod/job")
    kubernetes.nodes["one"].power_off()
    start(kubernetes, pod("heir", "two", {"/data": "held", "/output": "output"}))
    assert lines(kubernetes, "heir", "/output/*").count("9999") == 50
    assert lines(kubernetes, "heir", "/data/file") == ["kept"]

    kubernetes.boot("one")
    await_output(kubernetes, "bystander", "tail -n 1 /data/50", "9999\n")
    await_refusal(kubernetes, "holder", "k8s/two/default has it")
    workloads.settle(kubernetes)


def test_a_subpath_recovers_and_the_group_writes_below_it(kubernetes):
    pods = [
        pod(name, node, {"/data": "parts"}, PROBED, runAsUser=user, fsGroup=2000)
        for name, node, user in (("ann", "one", 1000), ("bob", "two", 1001))
    ]
    for each in pods:
        each["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = "app"
    start(kubernetes, claim("parts"), *pods)
    inside(kubernetes, "ann", "mkdir /data/logs; echo ann >/data/logs/log")
    inside(kubernetes, "bob", "echo bob >>/data/logs/log; touch /data/logs/other")
    pid, container = daemon(kubernetes, "one")
    standby = container_id(driver_pod(kubernetes, "node", "one"), "standby")
    workloads.kill_containers(kubernetes, "one", container, standby)
    await_daemon(kubernetes, "one", other_than=pid)
    await_output(kubernetes, "ann", "cat /data/logs/log", "ann\nbob\n")
    workloads.settle(kubernetes)


def test_nodes_follow_a_new_token_after_a_theft(kubernetes):
    start(kubernetes, claim("kept", **ONCE), pod("old", "one", {"/data": "kept"}, PROBED))
    inside(kubernetes, "old", "echo kept >/data/file; sync /data/file")
    manual.run(kubernetes, "cfs node lost")
    manual.run(kubernetes, "kubectl replace")
    start(kubernetes, pod("new", "one", {"/data": "kept"}))
    inside(kubernetes, "new", "echo new >>/data/file; sync /data/file")
    await_output(kubernetes, "old", "cat /data/file", "kept\nnew\n")


def follow_the_runbook(kubernetes, place):
    """Move the driver to the administrator's cluster, and write to the claim `moved` there."""
    manual.run(kubernetes, "kubectl replace")
    manual.run(kubernetes, "rollout restart")
    manual.run(kubernetes, "rollout status")
    claims = {"/data": "moved", "/new": place}
    start(kubernetes, claim(place), pod(place, "one", claims))
    inside(kubernetes, place, f"echo {place} >>/data/file; sync /data/file")
    workloads.settle(kubernetes)


def test_claims_move_to_a_secondary_site_and_to_a_restored_cluster(kubernetes):
    start(kubernetes, claim("moved", **ONCE), pod("stays", "one", {"/data": "moved"}, PROBED))
    inside(kubernetes, "stays", "echo first >/data/file; sync /data/file")
    primary, invitation = kubernetes.admin, kubernetes.base / "invitation"
    invitation.write_text(kubernetes.cfs("site", "invite", "secondary").stdout)
    kubernetes.start_cfs("secondary", f"--follow={invitation}")
    until(
        lambda: "has a recovery point" in kubernetes.cfs("site", "status", check=False).stdout,
        seconds=WAIT_S,
        what="the secondary has caught up",
    )
    kubernetes.cfs("failover", "secondary")
    follow_the_runbook(kubernetes, "secondary")
    await_output(kubernetes, "stays", "cat /data/file", "first\nsecondary\n")

    key, backup = f"{kubernetes.admin}/../meta/master.key", "/var/lib/cfs/backup"
    kubernetes.cfs("backup", "create", backup)
    for admin in (primary, kubernetes.admin):
        kubernetes.kill_cfs(admin)
    kubernetes.start_cfs("restored")
    kubernetes.cfs("backup", "restore", backup, "--master-key", key)
    follow_the_runbook(kubernetes, "restored")
    await_output(kubernetes, "stays", "cat /data/file", "first\nsecondary\nrestored\n")


def check_undisturbed(kubernetes, name):
    """Check that the driver settles, the writer has noticed nothing, and a new pod starts."""
    workloads.settle(kubernetes)
    check_writer(kubernetes, errors_max=0)
    start(kubernetes, pod(name, "one", {"/data": "log"}))


@pytest.mark.old_level
def test_an_upgrade_from_the_first_release_and_its_rollbacks(kubernetes):
    archive, chart = images.build_first(kubernetes.base / "first")
    for node in kubernetes.nodes.values():
        node.run("ctr", "--namespace=k8s.io", "images", "import", archive)
    workloads.tag_next_image(kubernetes)
    manual.run(kubernetes, "helm uninstall")
    kubernetes.wait("delete", "pods", "--all", SYSTEM)
    kubernetes.start_cfs("upgraded", "--shards=2", "--level=7")
    manual.run(kubernetes, "kubectl replace")
    manual.run(kubernetes, "helm install", chart=chart, version="0")
    workloads.settle(kubernetes)
    start_writer(kubernetes)

    # A standby that cannot start keeps the new plugin beside the old one, with its sockets.
    words = ("upgrade", "cfs", images.CHART, SYSTEM, "--reset-then-reuse-values")
    broken = (f"--set=image={images.NEXT_CFS}", "--set=nodes.cacheSize=wrong")
    kubernetes.control.run("helm", *words, *broken)

    def registered():
        logs = ("logs", SYSTEM, "--selector=app.kubernetes.io/component=node", "--tail=-1")
        text = kubernetes.kubectl(*logs, "--container=plugin", "--prefix", check=False).stdout
        pods = {line.split()[0] for line in text.splitlines() if "driver_registered" in line}
        return len(pods) > len(kubernetes.nodes)

    until(registered, seconds=WAIT_S, what=kubernetes.warnings)
    manual.run(kubernetes, "helm rollback")
    check_undisturbed(kubernetes, "after-failure")
    start(kubernetes, pod("elsewhere", "two", {"/data": "log"}))

    manual.run(kubernetes, "--set image=registry.example/cfs:NEW")
    check_undisturbed(kubernetes, "upgraded")
    manual.run(kubernetes, "helm rollback")
    check_undisturbed(kubernetes, "rolled-back")
    manual.run(kubernetes, "--set image=registry.example/cfs:NEW")
    workloads.settle(kubernetes)
    until(
        lambda: not kubernetes.cfs("admin", "upgrade", "finish", check=False).returncode,
        seconds=WAIT_S,
        what="no older mount is left",
    )
    check_undisturbed(kubernetes, "finished")
    start(kubernetes, claim("once", **ONCE), pod("holder", "one", {"/data": "once"}))
    kubernetes.apply(pod("rival", "two", {"/data": "once"}))
    await_refusal(kubernetes, "rival", "has it")
