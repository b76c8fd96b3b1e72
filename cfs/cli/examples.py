"""An example for every command: at the end of its `--help` and on its manual page.

A line belongs to the command it begins with; a command may have several. A test types them all.
"""

from __future__ import annotations

import typer

LINES = """
cfs admin backup s3://backups/cfs --max-rate 50M
cfs admin events --follow
cfs admin findings --files
cfs admin fsck --repair
cfs admin job attach 12
cfs admin job cancel 12
cfs admin job pause 12
cfs admin job rate 12 50M
cfs admin job resume 12
cfs admin jobs --watch
cfs admin node add d-disk --node-dir /srv/d/node --host d.example --port 7101 --disk /srv/d/disk
cfs admin node drain b-disk
cfs admin node list
cfs admin node remove b-disk
cfs admin node set b-disk --domain zone1/rack2/b --dry-run
cfs admin profile set 4+2
cfs admin profile show
cfs admin rebalance --dry-run
cfs admin restore /mnt/elsewhere/cfs --dir /var/lib/cfs/meta --master-key /media/usb/master.key
cfs admin scrub /cfs/home/ann --deep
cfs admin set repair_rate 200M
cfs admin settings
cfs admin top --watch
cfs admin upgrade finish
cfs admin upgrade status
cfs clone /cfs/data /cfs/data-copy
cfs cluster init --dir /var/lib/cfs/meta --admin /var/lib/cfs/admin --host a.example --port 7001
cfs cluster rotate-ca
cfs debug bundle --out /tmp/cfs-debug.tar.gz
cfs down
cfs explain /cfs/home/ann/thesis
cfs failback --dry-run
cfs failback
cfs failback --independent /projects
cfs failover site-b
cfs install-system-files
cfs key combine ann.share bob.share eve.share --out /var/lib/cfs/meta/master.key
cfs key replace-master
cfs key rotate
cfs key rotate --reseal --max-rate 50M
cfs key split --dir /var/lib/cfs/meta --keepers 5 --threshold 3 --out /root/shares
cfs mount /cfs
cfs mount /mnt/photos --subdir /photos --read-only
cfs mount-helper /var/lib/cfs/client /mnt/photos -o ro,noexec,subdir=/photos
cfs node join --token-file - --dir /var/lib/cfs --name b --host b.example --disk /srv/cfs --start
cfs node list
cfs node lost b-client
cfs node own --dir /var/lib/cfs/storage
cfs node own --dir /var/lib/cfs/storage --disk /srv/cfs2
cfs node readmit --dir /var/lib/cfs/admin --name b-disk --role storage
cfs node rebuild-meta --dir /var/lib/cfs/meta
cfs node recover-admin --dir /var/lib/cfs/meta --admin /var/lib/cfs/admin
cfs node recover-meta --dir /var/lib/cfs/meta --accept-loss
cfs node replace-disk --dir /var/lib/cfs/storage --disk /srv/cfs
cfs node revoke --name b-client
cfs node token --role meta,storage,client
cfs node tokens --revoke all
cfs quota check
cfs quota list
cfs quota list /cfs/home
cfs quota remove /cfs/home/ann
cfs quota set /cfs/home/ann --bytes 10G --soft-bytes 8G --grace 7d
cfs quota set --user ann --inodes 1M
cfs remount /cfs
cfs s3 bucket create photos --user ann
cfs s3 ca
cfs s3 bucket list
cfs s3 bucket remove talks
cfs s3 bucket set talks --path /cfs/home/ann/talks --public
cfs s3 defaults --private
cfs s3 key create --user ann
cfs s3 key create --user backup --write archive
cfs s3 key list
cfs s3 key remove CWX4ZK2QFN7LRJ3T5UYA
cfs serve gateway --dir /var/lib/cfs/gateway --s3 0.0.0.0:9000
cfs serve gateway --dir /var/lib/cfs/gateway --s3 :443 --https --domain s3.example
cfs serve gateway --dir /var/lib/cfs/gateway --s3 :9000 --trusted-proxy 10.0.0.0/24
cfs serve meta --dir /var/lib/cfs/meta
cfs serve storage --dir /var/lib/cfs/storage
cfs site apply /shop/orders.db
cfs site conflicts
cfs site discard /home/ann/notes.txt
cfs site forget site-b
cfs site invite site-b
cfs site list
cfs site pause
cfs site resume
cfs site status
cfs site throttle 20M
cfs snapshot create before-upgrade /cfs/home
cfs snapshot delete before-upgrade
cfs snapshot diff /cfs/home before-upgrade
cfs snapshot list
cfs snapshot list /cfs/home
cfs snapshot restore before-upgrade /cfs/home/ann/thesis
cfs snapshot schedule /cfs/home --keep hourly=24,daily=7
cfs status
cfs status --json
cfs sync /cfs/data/results
cfs trash empty /cfs/home/ann --older 7d
cfs trash keep 7d
cfs trash list
cfs trash list /cfs/home/ann
cfs trash restore /cfs/home/ann/thesis
cfs umount /cfs
cfs undelete /cfs/home/ann/thesis
cfs up --mount /tmp/cfs
""".strip().split("\n")


def examples_of(command: str) -> list[str]:
    """List the lines that begin with a command, as `cfs admin jobs`."""
    return [line for line in LINES if f"{line} ".startswith(f"{command} ")]


def add_examples(app: typer.Typer, name: str = "cfs") -> None:
    """Put its examples below the help of every command of a tree."""
    for group in app.registered_groups:
        assert group.typer_instance is not None
        add_examples(group.typer_instance, f"{name} {group.name}")
    for command in app.registered_commands:
        assert command.callback is not None
        word = command.name or command.callback.__name__.replace("_", "-")
        lines = examples_of(f"{name} {word}")
        command.epilog = "\n\n".join(["Example:" if len(lines) == 1 else "Examples:", *lines])
