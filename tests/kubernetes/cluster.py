"""A Kubernetes cluster and CFS servers on sandbox machines.

One machine runs the control plane and CFS, and each of the others a kubelet and containerd. There
is no kube-proxy, DNS or registry: the API server listens on the address of its Service, and images
are imported from files. Kubelets and pods authenticate as they do in production, under RBAC.
"""

import itertools
import json
import os
import secrets
import sys
from pathlib import Path

from tests.kubernetes.sandbox import Machine
from tests.system.cluster import run, until

PROGRAMS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "cfs/kubernetes")
SERVICES, API, SERVERS = "203.0.113.128/25", "203.0.113.129", "203.0.113.1"
PAUSE_IMAGE = "docker.io/library/busybox:1"
WAIT_S = 300
CONTAINERD = """
version = 2
disabled_plugins = [{disabled}]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "{programs}/debian/usr/lib/cni", conf_dir = "/var/lib/kube/cni"}}
"""
UNUSED_PLUGINS = (
    "internal.v1.opt",
    *(f"snapshotter.v1.{name}" for name in ("aufs", "btrfs", "devmapper", "zfs")),
)


class Kubernetes:
    """A cluster in the directory `base`, whose nodes have the OCI archives `images`."""

    def __init__(self, base, images, names=("one", "two")):
        self.base, self.images = base, images
        self.admin = ""
        """The administrator's directory of the CFS cluster that `cfs` calls."""
        self._ports = itertools.count(7001, 20)
        path = f"{PROGRAMS / 'bin'}:{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
        environment = {"PATH": path, "HOME": "/var/lib", "KUBECONFIG": str(base / "admin.json")}
        self.control = Machine("control", base / "control", environment)
        self.nodes = {name: Machine(name, base / name, environment, self.control) for name in names}

    def start(self):
        self.control.boot()
        for address in (API, SERVERS, *map(self.address, self.nodes)):
            self.control.run("ip", "address", "add", address, "dev", "lo")
        self._start_api_server()
        self.start_cfs("first")
        until(
            lambda: not self.kubectl("get", "--raw=/readyz", check=False).returncode,
            seconds=WAIT_S,
            what="the API server is ready",
        )
        self._start_controllers()
        for name in self.nodes:
            self.boot(name, self.images)
        for name in self.nodes:
            self.wait("condition=Ready", f"node/{name}")
        self.wait("create", "serviceaccount/default")

    def stop(self):
        try:
            for node in self.nodes.values():
                node.power_off()
        finally:
            self.control.power_off()

    def address(self, name):
        return f"203.0.113.{2 + list(self.nodes).index(name)}"

    def kubectl(self, *words, **options):
        return self.control.run("kubectl", *words, **options)

    def cfs(self, *words, **options):
        """Run the cfs command as the administrator, outside Kubernetes."""
        return self.control.run("cfs", *words, "--dir", self.admin, **options)

    def get(self, *words):
        return json.loads(self.kubectl("get", "--output=json", *words).stdout)

    def apply(self, *objects):
        items = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.kubectl("apply", "--validate=false", "-f", "-", text=json.dumps(items))

    def wait(self, condition, *words):
        """Wait for objects with `kubectl wait`; on failure, show the cluster's warnings."""
        if condition not in {"create", "delete"} and len(words) == 1:
            self.wait("create", *words)  # kubectl applies only the last of several --for options
        words = ("wait", f"--for={condition}", f"--timeout={WAIT_S}s", *words)
        done = self.kubectl(*words, check=False, timeout=2 * WAIT_S)
        assert not done.returncode, done.stderr + self.warnings()

    def warnings(self):
        return self.kubectl("events", "--all-namespaces", "--types=Warning").stdout[-6000:]

    def boot(self, name, images=()):
        """Start a node, which keeps /var/lib from its last run."""
        node = self.nodes[name]
        node.boot()
        self._configure(name)
        node.start("containerd", "containerd", "--config=/var/lib/kube/containerd.toml")
        until(
            lambda: not node.run("ctr", "version", check=False).returncode,
            seconds=WAIT_S,
            what="containerd answers",
        )
        for image in images:
            node.run("ctr", "--namespace=k8s.io", "images", "import", image)
        node.start(
            "kubelet",
            "kubelet",
            "--config=/var/lib/kube/kubelet.json",
            f"--kubeconfig={self.base / name}.json",
            f"--node-ip={self.address(name)}",
        )

    def _configure(self, name):
        home = self.nodes[name].state / "lib/kube"
        (home / "cni").mkdir(parents=True, exist_ok=True)
        addresses = {
            "type": "host-local",
            "subnet": f"198.51.100.{64 * list(self.nodes).index(name)}/26",
            "routes": [{"dst": "203.0.113.0/24"}],
        }
        plugins = [{"type": "ptp", "ipam": addresses}]
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": plugins}
        (home / "cni/pods.conflist").write_text(json.dumps(network))
        disabled = ", ".join(f'"io.containerd.{plugin}"' for plugin in UNUSED_PLUGINS)
        runtime = CONTAINERD.format(disabled=disabled, pause=PAUSE_IMAGE, programs=PROGRAMS)
        (home / "containerd.toml").write_text(runtime)
        kubelet = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "address": self.address(name),
            "healthzPort": 0,
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "failCgroupV1": False,
            "failSwapOn": False,
            "protectKernelDefaults": True,
            "makeIPTablesUtilChains": False,
            "oomScoreAdj": 0,
            "resolvConf": "",
            "volumePluginDir": "/var/lib/kube/flex",
            "evictionHard": {"memory.available": "10Mi"},
            "imageGCHighThresholdPercent": 100,
            "crashLoopBackOff": {"maxContainerRestartPeriod": "10s"},
            "featureGates": {"CSIVolumeHealth": True, "KubeletCrashLoopBackOffMax": True},
        }
        (home / "kubelet.json").write_text(json.dumps(kubelet))

    def _start_api_server(self):
        users = {"admin": "admin,admin,system:masters"}
        users |= {name: f"system:node:{name},{name},system:nodes" for name in self.nodes}
        server = {
            "server": f"https://{API}",
            "certificate-authority": str(self.base / "apiserver.crt"),
        }
        lines = []
        for name, user in users.items():
            token = secrets.token_hex(16)
            lines.append(f"{token},{user}\n")
            configuration = {
                "current-context": "test",
                "contexts": [{"name": "test", "context": {"cluster": "test", "user": name}}],
                "clusters": [{"name": "test", "cluster": server}],
                "users": [{"name": name, "user": {"token": token}}],
            }
            (self.base / f"{name}.json").touch(0o600)
            (self.base / f"{name}.json").write_text(json.dumps(configuration))
        (self.base / "tokens.csv").write_text("".join(lines))
        key = self.base / "accounts.key"
        run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key)
        self.control.start("etcd", "etcd", "--data-dir=/var/lib/etcd", "--unsafe-no-fsync")
        self.control.start(
            "kube-apiserver",
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--cert-dir={self.base}",
            f"--bind-address={API}",
            f"--advertise-address={API}",
            "--secure-port=443",
            "--endpoint-reconciler-type=none",
            f"--service-cluster-ip-range={SERVICES}",
            f"--token-auth-file={self.base / 'tokens.csv'}",
            "--authorization-mode=Node,RBAC",
            "--allow-privileged",
            "--service-account-issuer=https://kubernetes.test",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--kubelet-preferred-address-types=InternalIP",
        )

    def _start_controllers(self):
        shared = (f"--kubeconfig={self.base / 'admin.json'}", "--leader-elect=false")
        # The scheduler can miss that a claim is bound, and by default looks again after 5 minutes.
        rescan = "--pod-max-in-unschedulable-pods-duration=30s"
        self.control.start("kube-scheduler", "kube-scheduler", *shared, "--secure-port=0", rescan)
        self.control.start(
            "kube-controller-manager",
            "kube-controller-manager",
            *shared,
            "--secure-port=0",
            "--kube-api-qps=100",
            "--flex-volume-plugin-dir=/var/lib/flex",
            f"--service-account-private-key-file={self.base / 'accounts.key'}",
            f"--root-ca-file={self.base / 'apiserver.crt'}",
        )
        self.kubectl("create", "-f", PROGRAMS / "go_modules/crd")
        self.wait("condition=Established", "crd", "--all")
        self.control.start("snapshot-controller", "snapshot-controller", shared[0])

    def start_cfs(self, name, *options):
        """Start a cluster as the installation guide does, and become its administrator."""
        home, host, port = f"/var/lib/cfs/{name}", f"--host={SERVERS}", next(self._ports)
        self.admin = f"{home}/admin"
        small = (f"--name={name}", "--profile=1+0", "--groups=16", *(options or ["--shards=2"]))
        first = (f"--dir={home}/meta", f"--admin={self.admin}", host, f"--port={port}")
        self.control.run("cfs", "cluster", "init", *first, *small)
        self.control.start(f"{name}-meta", "cfs", "serve", "meta", f"--dir={home}/meta")
        token = until(
            lambda: self.cfs("node", "token", "--role=storage", check=False).stdout,
            seconds=WAIT_S,
            what="the metadata node answers",
        )
        disk = (f"--dir={home}/storage", "--name=disk", f"--disk={home}/disk")
        address = (host, f"--port={port + 10}")
        self.control.run("cfs", "node", "join", "--token-file=-", *disk, *address, text=token)
        self.control.start(f"{name}-storage", "cfs", "serve", "storage", f"--dir={home}/storage")
        until(
            lambda: not self.cfs("status", check=False).returncode,
            seconds=WAIT_S,
            what="the cluster is healthy",
        )

    def kill_cfs(self, admin):
        """Kill the servers of the cluster that has this administrator."""
        script = (
            'for role in meta storage; do read pid _ <"$0/../$role/run.pid"; kill -9 $pid; done'
        )
        self.control.run("sh", "-ec", script, admin)
