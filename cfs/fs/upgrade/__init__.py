"""The upgrade agent, which runs as root on each machine; `cfs.fs.root.cluster.rollout` directs it.

The cluster chooses when a machine upgrades, but not what root runs: the agent only activates a
package that the key in `/etc/cfs/release.pub` has signed, and never an older one.

agent        polls the root leader and follows its orders; read this first
trial        one machine's durable state in a rollout, and its transitions
packages     verifies, unpacks, selects and installs versions under /opt/cfs
services     restarts units, and notices when they fail
mounts       hands mounts over, and in a rollback replaces those that do not cooperate
mount_probe  tries a new version's mount daemon before it gets a live mount
relay        a child process that talks to the cluster as the owner of a node directory
download     a child process that reads a release's files without privileges
programs     runs an external program with a timeout
"""
