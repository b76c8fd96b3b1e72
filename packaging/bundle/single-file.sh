#!/bin/sh
# CFS @VERSION@ as one file: this script, followed by a compressed archive with all that it needs.
# The archive is unpacked once and kept, because nodes and mounts outlive the command that starts them.
set -eu

fail() {
  printf 'cfs: %s\n' "$*" >&2
  exit 3
}

check_machine() {
  [ "$(uname -m)" = "@MACHINE@" ] ||
    fail "this file is for @MACHINE@, not $(uname -m); download that build, or install from source"
  found=$(getconf GNU_LIBC_VERSION 2>/dev/null) || found="another C library"
  printf 'glibc @GLIBC@\n%s\n' "$found" | sort -C -V 2>/dev/null ||
    fail "this file needs glibc @GLIBC@ or later, and the machine has $found; install from source"
}

unpack() (
  partial=$(mktemp -d "$cfs_parent/.partial.XXXXXX") || fail "$cfs_parent is not writable; $cfs_advice"
  trap 'rm -rf "$partial"' EXIT
  trap 'exit 130' HUP INT TERM
  umask 022
  tail -n +@ARCHIVE_LINE@ -- "$0" | tar -xzf - -C "$partial" --no-same-owner ||
    fail "$0 could not be unpacked; check its checksum, and the free space in $cfs_parent"
  [ -x "$partial/libexec/cfs" ] || fail "$cfs_parent is mounted noexec; $cfs_advice"
  "$partial/bin/python" -m cfs.fs.node.self_test || exit 3
  sync -f "$partial"
  # A concurrent first run may have finished earlier.
  mv -T "$partial" "$cfs_bundle" 2>/dev/null || [ -d "$cfs_bundle" ] ||
    fail "$cfs_bundle is not a directory; remove it"
)

cfs_advice="set CFS_UNPACK_DIR to another directory"
cfs_parent=${CFS_UNPACK_DIR:-${XDG_CACHE_HOME:-${HOME:-$(getent passwd "$(id -u)" | cut -d: -f6)}/.cache}/cfs/unpacked}
cfs_bundle=$cfs_parent/@VERSION@-@BUILD@
[ -d "$cfs_parent" ] || (umask 022 && mkdir -p -- "$cfs_parent" 2>/dev/null) ||
  fail "$cfs_parent cannot be created; $cfs_advice"
# Another user who can write to the directory could replace the program.
[ -n "$(find -H "$cfs_parent" -maxdepth 0 \( -uid 0 -o -uid "$(id -u)" \) ! -perm /022)" ] ||
  fail "$cfs_parent is writable by another user; $cfs_advice"
if [ ! -d "$cfs_bundle" ]; then
  check_machine
  unpack </dev/null
fi
[ -x "$cfs_bundle/bin/cfs" ] || fail "$cfs_bundle is incomplete or mounted noexec; remove it, or $cfs_advice"
exec "$cfs_bundle/bin/cfs" "$@"
