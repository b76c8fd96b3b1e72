"""Claims and pods for the tests, and the driver's own pods and processes."""

from tests.kubernetes import images
from tests.kubernetes.cluster import PAUSE_IMAGE, WAIT_S
from tests.system.cluster import until

SYSTEM = "--namespace=kube-system"
STATE = "/var/lib/cfs-csi/csi.cfs"
WRITER = """
: >/tmp/errors; exec 3>>/data/log; flock 3
while :; do
  n=$((n + 1))
  echo $n >&3 && sync /data/log && echo $n >>/tmp/acknowledged || echo $n >>/tmp/errors
  sleep 0.2
done
"""
"""Keeps one descriptor and one lock for its whole life."""
SERVER = """
[ -e /data/pg ] || { initdb --data-checksums --no-locale /data/new && mv /data/new /data/pg; }
exec postgres -D /data/pg -k /shared -c listen_addresses= -c shared_buffers=1MB \\
  -c checkpoint_timeout=30s -c jit=off
"""
CLIENT = """
export PGHOST=/shared
until psql -qc 'create table if not exists commits (id uuid primary key, body text)'
do sleep 1; done
: >/shared/errors
while :; do
  echo "insert into commits values (gen_random_uuid(), repeat('x', 1500))
    returning id \\watch 0.05" |
    psql -qAt -v ON_ERROR_STOP=1 >>/shared/acknowledged 2>>/shared/errors
  sleep 1
done
"""


def claim(name, size="64Mi", **specification):
    wanted = {
        "storageClassName": "cfs",
        "accessModes": ["ReadWriteMany"],
        "resources": {"requests": {"storage": size}},
    }
    return manifest("PersistentVolumeClaim", name, spec=wanted | specification)


def manifest(kind, name, version="v1", **fields):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def pod(name, node, claims, script="sleep inf", *, image=PAUSE_IMAGE, read_only=(), **security):
    """Return a pod that has each of `claims` at its path."""
    numbered = {f"v{number}": path for number, path in enumerate(claims)}
    sources = {path: {"claimName": claims[path], "readOnly": path in read_only} for path in claims}
    container = {
        "name": "main",
        "image": image,
        "command": ["sh", "-c", script.replace("$(", "$$(")],
        "volumeMounts": [{"name": key, "mountPath": path} for key, path in numbered.items()],
    }
    specification = {
        "nodeSelector": {"kubernetes.io/hostname": node},
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
        "securityContext": security,
        "volumes": [{"name": k, "persistentVolumeClaim": sources[p]} for k, p in numbered.items()],
        "containers": [container],
    }
    return manifest("Pod", name, spec=specification)


def database(name, node):
    """Return a pod with PostgreSQL on the claim `database`, and a client that commits."""
    options = {"image": images.POSTGRES, "runAsUser": 999, "fsGroup": 999}
    server = pod(name, node, {"/data": "database"}, SERVER, **options)
    client = pod(name, node, {}, CLIENT, **options)["spec"]["containers"][0] | {"name": "client"}
    server["spec"]["volumes"].append({"name": "shared", "emptyDir": {}})
    server["spec"]["containers"].append(client)
    for container in server["spec"]["containers"]:
        container["volumeMounts"].append({"name": "shared", "mountPath": "/shared"})
    return server


def start(kubernetes, *objects):
    """Create objects, and wait until the pods among them run."""
    kubernetes.apply(*objects)
    pods = [f"pod/{item['metadata']['name']}" for item in objects if item["kind"] == "Pod"]
    kubernetes.wait("condition=Ready", *pods)


def inside(kubernetes, name, script, container="main", **options):
    """Run a shell script in a pod, and return the completed process."""
    words = ("exec", name, f"--container={container}", "--", "sh", "-ec", script)
    return kubernetes.kubectl(*words, **options)


def tag_next_image(kubernetes):
    for node in kubernetes.nodes.values():
        words = ("images", "tag", "--force", images.CFS, images.NEXT_CFS)
        node.run("ctr", "--namespace=k8s.io", *words)


def settle(kubernetes):
    """Wait until the driver has exactly its pods, and all are ready."""

    def settled():
        pods = kubernetes.get(SYSTEM, "pods")["items"]
        ready = [
            "deletionTimestamp" not in item["metadata"]
            and any(
                (found["type"], found["status"]) == ("Ready", "True")
                for found in item["status"].get("conditions", ())
            )
            for item in pods
        ]
        return ready == [True] * (1 + 2 * len(kubernetes.nodes))

    for name in ("daemonset/cfs-mount", "daemonset/cfs-node", "deployment/cfs-controller"):
        words = ("rollout", "status", SYSTEM, name, f"--timeout={WAIT_S}s")
        done = kubernetes.kubectl(*words, check=False, timeout=2 * WAIT_S)
        assert not done.returncode, done.stderr + kubernetes.warnings()
    until(settled, seconds=WAIT_S, what=kubernetes.warnings)


def driver_pod(kubernetes, component, node=None):
    """Return the newest pod of `mount`, `node` or `controller`."""
    selectors = [f"--selector=app.kubernetes.io/component={component}"]
    selectors += [f"--field-selector=spec.nodeName={node}"] if node else []
    pods = kubernetes.get(SYSTEM, "pods", *selectors)["items"]
    return max(pods, key=lambda item: item["metadata"]["creationTimestamp"])


def container_id(item, name):
    statuses = {status["name"]: status for status in item["status"]["containerStatuses"]}
    return statuses[name]["containerID"].rpartition("/")[2]


def daemon(kubernetes, node, volume="default"):
    """Return the pid of a node's mount daemon and the id of its container; zeros without one."""
    script = f"read pid _ <{STATE}/volumes/{volume}/client/run.pid; grep :pids: /proc/$pid/cgroup"
    done = kubernetes.nodes[node].run("sh", "-ec", f"{script}; echo $pid", check=False)
    if done.returncode:
        return 0, 0
    cgroup, pid = done.stdout.split()
    return int(pid), cgroup.rpartition("/")[2]


def await_daemon(kubernetes, node, *, other_than):
    """Wait until a daemon that is not `other_than` runs in the node's mount pod."""

    def is_home():
        pid, container = daemon(kubernetes, node)
        home = driver_pod(kubernetes, "mount", node)
        is_running = home["status"].get("containerStatuses", [{}])[0].get("ready")
        return pid != other_than and is_running and container == container_id(home, "mounts")

    until(is_home, seconds=WAIT_S, what=kubernetes.warnings)


def kill_containers(kubernetes, node, *containers):
    """Kill all processes of containers at the same moment, as the out-of-memory killer does."""
    script = """
        for id; do groups="$groups $(find /sys/fs/cgroup/freezer -name $id)"; done
        for group in $groups; do echo FROZEN >$group/freezer.state; done
        for group in $groups; do kill -KILL $(cat $group/cgroup.procs); done
        for group in $groups; do echo THAWED >$group/freezer.state; done
    """
    kubernetes.nodes[node].run("sh", "-ec", script, "sh", *containers)


def lines(kubernetes, name, path, container="main"):
    return inside(kubernetes, name, f"cat {path} || true", container).stdout.split()


def await_progress(kubernetes, name, path, container="main"):
    """Wait until a workload has acknowledged ten more writes."""
    wanted = len(lines(kubernetes, name, path, container)) + 10
    until(
        lambda: len(lines(kubernetes, name, path, container)) >= wanted,
        seconds=WAIT_S,
        what=lambda: kubernetes.kubectl("logs", name, "--all-containers", "--tail=20").stdout,
    )


def restarts(kubernetes, name):
    item = kubernetes.get("pod", name)
    counts = [status["restartCount"] for status in item["status"]["containerStatuses"]]
    return item["metadata"]["uid"], sum(counts)


def check_writer(kubernetes, *, errors_max):
    """Check that the writer still has its descriptor and lock, and has lost nothing silently."""
    await_progress(kubernetes, "writer", "/tmp/acknowledged")
    acknowledged = lines(kubernetes, "writer", "/tmp/acknowledged")
    assert set(acknowledged) <= set(lines(kubernetes, "witness", "/data/log"))
    assert len(lines(kubernetes, "writer", "/tmp/errors")) <= errors_max
    assert (
        inside(kubernetes, "witness", "flock -n -E 75 /data/log true", check=False).returncode == 75
    )
    assert restarts(kubernetes, "writer")[1] == 0


def start_writer(kubernetes):
    start(
        kubernetes,
        claim("log"),
        pod("writer", "one", {"/data": "log"}, WRITER),
        pod("witness", "two", {"/data": "log"}),
    )
    await_progress(kubernetes, "writer", "/tmp/acknowledged")


def await_output(kubernetes, name, script, expected):
    """Wait until a script in a pod prints a text, through restarts of its container."""
    until(
        lambda: inside(kubernetes, name, script, check=False).stdout == expected,
        seconds=WAIT_S,
        what=kubernetes.warnings,
    )


def await_refusal(kubernetes, name, text):
    """Wait until the kubelet reports that the driver has refused a pod its volume."""
    until(
        lambda: text in kubernetes.kubectl("events", f"--for=pod/{name}").stdout,
        seconds=WAIT_S,
        what=kubernetes.warnings,
    )
