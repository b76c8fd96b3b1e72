# Remove only programs. Data, keys, configuration and the user cfs stay. If $removal is purge, the
# units are also disabled.
@PRUNE@

rm -f /opt/cfs/current /opt/cfs/previous /opt/cfs/fallback
rm -rf /opt/cfs/.partial
prune
[ ! -L /opt/cfs/bin/cfs ] || rm /opt/cfs/bin/cfs
[ ! -f /opt/cfs/bin/cfs.from-source ] || mv /opt/cfs/bin/cfs.from-source /opt/cfs/bin/cfs
find /usr/local/bin/cfs /usr/local/share/cfs \
  \( -lname /usr/bin/cfs -o -lname '/usr/share/cfs/*' \) -delete 2>/dev/null || true
rmdir /opt/cfs/bin /opt/cfs 2>/dev/null || true
if [ "$removal" = purge ] && [ ! -f /usr/local/share/cfs/installed ] && [ -d /etc/systemd/system ]; then
  find /etc/systemd/system -lname '*/lib/systemd/system/cfs-*' -delete
fi
if [ -d /run/systemd/system ]; then
  systemctl --system daemon-reload || true
fi
