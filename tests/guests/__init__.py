"""Guests: containers that boot real systemd, for tests of units, fstab, packages and upgrades.

make guests          (as root)

image     the Debian base image, built once and cached
guest     one guest: boot, commands, shutdown, power cut, journal; `guests` makes several
fresh     a guest with nothing but Debian, which reaches the package registries
software  CFS as a Debian package or a wheel, and its installation in a guest
playbook  runs deploy/ansible against guests; `repository` gives them Debian packages

Other tests need a guest with its own kernel instead:

network   machines as network namespaces on a private bridge
kernel    User-Mode Linux on this machine's root directory
booted    the same with systemd and cgroup v2; `csi_containers` runs in it
servers   the smallest cluster on that bridge
gateways  that cluster, two gateways and a `kernel` guest, with everything mounted
domain    an Active Directory controller on the same bridge
emulated  a Debian kernel under QEMU; `smc_setup` runs in it for the RDMA test
"""
