import shutil
from pathlib import Path

import pytest

from tests.kubernetes import images, manual, workloads
from tests.kubernetes.cluster import PROGRAMS, Kubernetes
from tests.kubernetes.sandbox import CGROUPS, KUBELET_SYSCTLS
from tests.system.cluster import FULL, run
from tests.system.conftest import REASON


def host_state():
    """Return the parts of this machine that Kubernetes would change without the sandbox."""
    settings = (*KUBELET_SYSCTLS, "net/ipv4/ip_forward", "kernel/hostname")
    mounts = Path("/proc/self/mountinfo").read_text().splitlines()
    return {
        "sysctls": [p.read_text() for name in settings if (p := Path("/proc/sys", name)).exists()],
        "mounts": [line for line in mounts if "kubelet" in line or "containerd" in line],
        "cgroups": sorted(CGROUPS.glob("**/kubepods")),
        "addresses": run("ip", "-brief", "address", "show", "to", "203.0.113.0/24").stdout,
        "firewall": run("nft", "--stateless", "list", "ruleset").stdout,
        "directories": [Path("/var/lib", name).exists() for name in ("kubelet", "cfs-csi", "cni")],
    }


@pytest.fixture(scope="session")
def kubernetes(tmp_path_factory):
    """Two nodes with the driver, installed as docs/kubernetes.md says."""
    if not FULL or not (PROGRAMS / "go_modules.done").exists():
        pytest.skip("runs in 'make rotation'")
    if REASON or not (CGROUPS / "freezer").is_dir():
        pytest.skip(REASON or "the sandbox needs cgroup v1")
    base, before = tmp_path_factory.mktemp("kubernetes"), host_state()
    cluster = Kubernetes(base, images.build(base))
    try:
        cluster.start()
        manual.run(cluster, "--name k8s | kubectl create secret")
        manual.run(cluster, "helm install")
        workloads.settle(cluster)
        yield cluster
    finally:
        cluster.stop()
        for large in base.glob("*.tar"):
            large.unlink()
        for large in base.glob("*/lib"):  # the logs stay
            shutil.rmtree(large)
    assert host_state() == before


@pytest.fixture(autouse=True)
def _empty_namespace(kubernetes):
    yield
    kubernetes.kubectl("delete", "pods,volumesnapshots,persistentvolumeclaims", "--all")
