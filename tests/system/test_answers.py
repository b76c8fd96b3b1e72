"""Every field ever published in a command's `--json` output is still present."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

from tests.contract import offers
from tests.receiver import receiving
from tests.system.cluster import cfs

SETUP = """
trash keep 1h
snapshot create answers MOUNT/tree
snapshot schedule MOUNT/tree --keep hourly=1
quota set MOUNT/tree --bytes 10G
node token --role client
cluster init --dir BESIDE/meta --host 127.0.0.1 --port 7001
s3 key create --user 65534 --read answers
s3 bucket create answers --user 65534

sync MOUNT/tree
"""
SCRIPT = """
quota set --user 65534 --inodes 1M
snapshot restore answers MOUNT/tree/below
clone MOUNT/tree MOUNT/clone
clone MOUNT/tree MOUNT/other --detach
undelete MOUNT/tree/one
trash restore MOUNT/tree/two
admin scrub MOUNT/tree
admin fsck
admin profile set 2+1
admin backup BESIDE/backup
key rotate
key split --dir STATE/meta1
key split --dir BESIDE/meta --out BESIDE --keepers 2 --threshold 2
node join --dir BESIDE/client --name answers --token TOKEN

admin scrub MOUNT/tree --detach --max-rate 1K
quota list --all
quota check
snapshot list
snapshot diff MOUNT/tree answers
trash list MOUNT
explain MOUNT/tree/large
admin findings --all --files
admin profile show
admin groups show
admin shards list
admin rebalance
admin rebalance --dry-run
admin node set storage1 --weight 2 --dry-run
admin node add another
admin node list
s3 key list
s3 bucket set answers --public
admin job attach 1
admin events
admin top
admin top --contended
admin links
admin settings
admin upgrade status
admin set uneven_share 0.1
node list
status
node revoke --name answers
node recover-admin --dir STATE/meta1 --admin BESIDE/admin
node recover-meta --dir BESIDE/meta --accept-loss
key combine BESIDE/share-1-of-2 BESIDE/share-2-of-2 --out BESIDE/key
debug bundle --out BESIDE/bundle

admin job pause JOB
node lost answers --role client
node own --dir BESIDE/client --user root
node tokens
s3 key remove ACCESS
s3 bucket list
quota remove MOUNT/tree
quota remove --user 65534
snapshot schedule MOUNT/tree --keep none
trash empty MOUNT
trash keep none

admin job rate JOB 2K

admin job resume JOB
snapshot delete answers
s3 bucket remove answers

admin job cancel JOB
admin jobs --all
admin upgrade finish

admin token create answers --role viewer
admin groups set 1024
backup create BESIDE/files
nfs export add MOUNT/tree --to 192.0.2.0/24
smb share add answers MOUNT/tree
gateway address add 192.0.2.10
s3 bucket create empty --user 65534
s3 target add answers RECEIVER
s3 policy set answers BESIDE/policy.json
s3 user add ann --policy readonly
oidc provider set answers --issuer RECEIVER --client-id cfs

admin token list
backup list BESIDE/files
backup verify BESIDE/files
backup status
backup hold BESIDE/files
backup extract BESIDE/files BESIDE/extracted --path /tree/large
admin release
admin clock
admin sessions
admin repair --dry-run
admin forget-backup
nfs export list
nfs unlock 192.0.2.7
smb share list
smb user list
smb domain status
gateway address list
gateway list
gateway domains s3.example.com
s3 defaults
s3 origins https://app.example.com
s3 bucket show empty
s3 target test answers
s3 target list
s3 group add staff ann
s3 policy attach answers --user ann
s3 policy show answers
s3 key create --user ann
s3 key revoke-temporary
oidc provider list
oidc rule add answers --provider answers --claim groups=staff --role viewer
node disks

backup prune BESIDE/files --keep daily=7
nfs export remove MOUNT/tree
smb share remove answers
gateway address remove 192.0.2.10
s3 bucket delete empty
s3 target set answers --url RECEIVER
s3 user list
s3 group list
s3 policy list
s3 key set ACCESS --valid 90d
oidc rule list

backup restore BESIDE/files --path /tree/large --to /large
volume create answers
s3 target remove answers
s3 user disable ann
s3 group disable staff
oidc rule remove answers

backup release BESIDE/files --backup 1
volume set answers --operations 100
volume list
s3 user enable ann
s3 group enable staff
oidc provider remove answers

backup forget BESIDE/files
volume remove answers --yes
s3 policy detach answers --user ann
s3 group remove staff ann

admin shards set 9
node processes meta1 1
s3 policy remove answers
s3 user remove ann
console
"""
"""The `cfs` commands that are run to check the compatibility of their JSON output.

Those in one paragraph run concurrently, so none of them may remove what another one uses.

ACCESS, JOB and TOKEN stand for the most recently returned values.
"""
ELSEWHERE = {
    "cfs admin node drain",
    "cfs admin node remove",
    "cfs admin restore",
    "cfs cluster rotate-ca",
    "cfs down",
    "cfs failback",
    "cfs failover",
    "cfs install-system-files",
    "cfs mount",
    "cfs node rebuild-meta",
    "cfs node readmit",
    "cfs node replace-disk",
    "cfs remount",
    "cfs s3 import",
    "cfs site conflicts",
    "cfs site forget",
    "cfs site invite",
    "cfs site list",
    "cfs site status",
    "cfs site apply",
    "cfs site discard",
    "cfs umount",
    "cfs up",
    "cfs warmup",
    "cfs tier add",
    "cfs tier set",
    "cfs tier status",
    "cfs tier pin",
    "cfs tier unpin",
    "cfs tier evict",
    "cfs tier recall",
    "cfs tier remove",
    # Checked through their aliases in `cfs admin node`:
    "cfs node add",
    "cfs node drain",
    "cfs node remove",
    "cfs node set",
    "cfs node usage",
    "cfs admin preflight",
    "cfs admin drill leader",
    "cfs admin drill node",
    "cfs admin drill restore",
    "cfs admin drill site",
    "cfs bench",
    "cfs admin query",
    "cfs admin top-users",
    "cfs admin top-dirs",
    "cfs admin find",
    "cfs admin stale",
    "cfs admin index",
    "cfs admin cost",
    "cfs admin forecast",
    "cfs admin prices set",
    "cfs admin prices show",
    "cfs admin prices remove",
    "cfs admin webhook set",
    "cfs admin webhook show",
    "cfs admin webhook test",
    "cfs admin webhook remove",
}
"""The `cfs` commands whose JSON output is checked in other test modules."""
UNRECORDED = {
    "cfs admin audit",
    "cfs admin job abort",
    "cfs admin node out",
    "cfs admin review",
    "cfs admin token revoke",
    "cfs admin upgrade abort",
    "cfs admin upgrade start",
    "cfs backup schedule",
    "cfs class assign",
    "cfs class create",
    "cfs class disks",
    "cfs class label",
    "cfs class list",
    "cfs class remove",
    "cfs class set",
    "cfs class unassign",
    "cfs gateway allow-volumes",
    "cfs gateway forget",
    "cfs key confirm",
    "cfs key replace-master",
    "cfs node add-disk",
    "cfs node discard-mirror",
    "cfs node maintenance",
    "cfs node out",
    "cfs node readdress",
    "cfs node rediscover",
    "cfs node restore-meta",
    "cfs oidc check",
    "cfs s3 key import",
    "cfs setup",
    "cfs site pause",
    "cfs site resume",
    "cfs site throttle",
    "cfs smb domain join",
    "cfs smb domain leave",
    "cfs smb user add",
    "cfs smb user remove",
}
"""The `cfs` commands whose JSON fields the compatibility baseline lacks."""


class CommandRunner:
    """Runs `cfs` commands on a test cluster and collects their output for compatibility checks."""

    def __init__(self, cluster, beside):
        self.outputs = {name: [] for name in offers.answering() | ELSEWHERE}
        self._admin = ("--dir", cluster.state / "admin")
        self._names = {"MOUNT": cluster.mount, "STATE": cluster.state, "BESIDE": beside}

    def type(self, line):
        name = offers.command_of(line.split())
        for word, value in self._names.items():
            line = line.replace(word, str(value))
        admin = () if "--dir" in line or name == "cfs key combine" else self._admin
        output = cfs(*line.split(), "--json", *admin).stdout
        self.outputs.setdefault(name, []).append(output)
        if name == "cfs node token":
            self._names["TOKEN"] = json.loads(output)["token"]
        if name == "cfs s3 key create":
            self._names["ACCESS"] = json.loads(output)["access"]
        if "--detach" in line:
            self._names["JOB"] = json.loads(output)["id"]

    def run_all(self, script):
        for part in script.strip().split("\n\n"):
            with ThreadPoolExecutor(8) as pool:
                list(pool.map(self.type, part.split("\n")))


def test_json_output_keeps_all_published_fields(cluster, tmp_path):
    runner = CommandRunner(cluster, tmp_path)
    tree = cluster.mount / "tree"
    (tree / "below").mkdir(parents=True)
    for name in ("large", "second"):  # a throttled scrub waits only after its first segment
        (tree / name).write_bytes(os.urandom(1_000_000))
        cfs("sync", tree)
    for name in ("one", "two", "three"):
        (tree / name).write_text(name)
    statement = {"Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::answers/*"}
    policy = {"Version": "2012-10-17", "Statement": [statement]}
    (tmp_path / "policy.json").write_text(json.dumps(policy))
    runner.run_all(SETUP)
    for name in ("one", "two", "three"):
        (tree / name).unlink()
    with receiving() as receiver:
        runner.run_all(SCRIPT.replace("RECEIVER", receiver.url))
    for name, output in runner.outputs.items():
        if output:
            offers.check_answers(name, *output)
    assert {name for name, output in runner.outputs.items() if not output} - UNRECORDED == ELSEWHERE
