#!/bin/sh
# Demonstrates replication, failover and failback with two small sites on this machine.
# Usage: sites.sh CFS DIRECTORY. Stop the sites afterwards with `cfs down --state DIRECTORY/a` and `b`.
set -eu
cfs=$1
base=$2
say() { printf '\n== %s\n' "$*"; }
small="--meta 1 --groups 32 --no-trial"

say "site a is the primary"
$cfs up --name site-a --state "$base/a" --mount "$base/mnt-a" $small >/dev/null
echo "written at a" >"$base/mnt-a/hello"

say "site b is the read-only secondary: writes at a are replicated within seconds"
if [ ! -e "$base/b" ]; then
  $cfs site invite site-b --dir "$base/a/admin" >"$base/invitation" 2>/dev/null
fi
$cfs up --name site-b --state "$base/b" --mount "$base/mnt-b" --follow "$base/invitation" \
  $small >/dev/null
$cfs admin set site_period_s 2 --dir "$base/b/admin" >/dev/null
tries=0
until [ -e "$base/mnt-b/hello" ]; do
  tries=$((tries + 1))
  [ "$tries" -lt 60 ] || { echo "nothing was replicated: see cfs site status --dir $base/b/admin" >&2; exit 1; }
  sleep 1
done
cat "$base/mnt-b/hello"
$cfs site status --dir "$base/b/admin"

say "cfs failover site-b: a becomes read-only, b catches up and becomes the primary"
$cfs failover site-b --dir "$base/b/admin"
echo "written at b" >>"$base/mnt-b/hello"

say "cfs failover site-a: a is the primary again, and has the writes from b"
$cfs failover site-a --dir "$base/a/admin"
cat "$base/mnt-a/hello"

say "both sites keep running: $base/mnt-a is the primary, $base/mnt-b the secondary"
echo "stop them:  $cfs down --state $base/a; $cfs down --state $base/b"
