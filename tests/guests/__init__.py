"""Guests: containers that boot real systemd, for tests of units, fstab, packages and upgrades.

make guests          (as root)

image     the Debian base image, built once and cached
guest     one guest: boot, commands, shutdown, power cut, journal; `guests` makes several
fresh     a guest with nothing but Debian, which reaches the package registries
software  CFS as a Debian package or a wheel, and its installation in a guest
playbook  runs deploy/ansible against guests; `repository` gives them Debian packages

The NFS and SMB tests need a guest with its own kernel instead:

network   machines as network namespaces on a private bridge
kernel    User-Mode Linux on this machine's root directory
gateways  a cluster, two gateways and that guest, with everything mounted
domain    an Active Directory controller on the same bridge
emulated  a Debian kernel under QEMU, for the RDMA test; `smc_setup` runs in it
"""
