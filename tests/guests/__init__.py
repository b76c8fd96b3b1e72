"""Guests: containers that boot real systemd, for tests of units, fstab, packages and upgrades.

make guests          (as root)

image     the Debian base image, built once and cached
guest     one guest: boot, commands, shutdown, power cut, journal; `guests` makes several
software  CFS as a Debian package or a wheel, and its installation in a guest
"""
