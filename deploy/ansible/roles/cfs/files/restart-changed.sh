#!/bin/sh
# Restarts the running units whose options have changed since they started, and prints their names.
# A node is restarted only while the cluster is healthy. cfs-mount is left alone, because a restart
# would disconnect the programs that use it.
set -eu

wait_for_health() {
  for _ in $(seq 60); do
    sleep 5 # longer than the cluster takes to notice the previous restart
    if runuser -u cfs -- cfs status --json --dir "$1" | grep -q '"health": "ok"'; then
      return
    fi
  done
  echo "the cluster is not healthy, so $unit was not restarted: see cfs status" >&2
  exit 1
}

for unit in cfs-meta cfs-storage cfs-gateway cfs-smb-gateway; do
  options=/etc/systemd/system/$unit.service.d/ansible.conf
  [ -e "$options" ] || continue
  systemctl is-active --quiet "$unit" || continue
  started=$(systemctl show --value --timestamp=unix --property=ExecMainStartTimestamp "$unit")
  [ "$(stat -c %Y "$options")" -gt "${started#@}" ] || continue
  case $unit in
    cfs-meta | cfs-storage) wait_for_health "/var/lib/cfs/${unit#cfs-}" ;;
  esac
  systemctl restart "$unit"
  echo "restarted $unit"
done
