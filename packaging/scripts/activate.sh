# Activate this version. Nothing is started or restarted: a cluster is upgraded one node at a time.
# $replaced is the version of the package that was installed before, if any.
umask 022
version=@VERSION@
shipped=/usr/lib/cfs

@PRUNE@

# Create or replace a symbolic link atomically.
set_link() {
  ln -sfn "$1" "$2.new"
  mv -T "$2.new" "$2"
}

# The next upgrade deletes the shipped files, when running nodes still import from them.
# Programs therefore run from a copy, which also allows a rollback.
copy_bundle() {
  target=/opt/cfs/$version
  partial=/opt/cfs/.partial
  if diff -rq "$shipped" "$target" >/dev/null 2>&1; then return; fi
  rm -rf "$partial"
  cp -al "$shipped" "$partial" 2>/dev/null || { rm -rf "$partial" && cp -a "$shipped" "$partial"; }
  "$partial/bin/python" -m cfs.fs.node.self_test
  sync -f "$partial"
  [ ! -e "$target" ] || mv -T "$target" "$(mktemp -d "$target.replaced.XXXXXX")"
  mv -T "$partial" "$target"
}

# The files of `cfs install-system-files` would hide those of the package. The virtual environment
# stays, because nodes may still run from it.
replace_source_installation() {
  list=/usr/local/share/cfs/installed
  [ -f "$list" ] || return 0
  while read -r path; do
    case "$path" in
      usr/local/bin/cfs | usr/local/share/cfs/*) # scripts and Prometheus refer to these
        [ ! -e "/$path" ] || set_link "/usr/${path#usr/local/}" "/$path" ;;
      usr/local/lib/systemd/system/*)
        find /etc/systemd/system -lname "/$path" -exec ln -sfn "/${path#usr/local/}" {} \;
        rm -f "/$path" ;;
      usr/local/*) rm -f "/$path" ;;
    esac
  done <"$list"
  rm "$list"
}

mkdir -p /opt/cfs/bin
copy_bundle
previous=$(readlink /opt/cfs/current || true)
[ "$previous" != "$version" ] || previous=$replaced
if [ "$previous" != "$version" ] && [ -f "/opt/cfs/$previous/BUILD" ]; then
  set_link "$previous" /opt/cfs/previous
fi
set_link "$version" /opt/cfs/current
if [ -f /opt/cfs/bin/cfs ] && [ ! -L /opt/cfs/bin/cfs ]; then
  cp -p /opt/cfs/bin/cfs /opt/cfs/bin/cfs.from-source
fi
set_link ../current/bin/cfs /opt/cfs/bin/cfs
replace_source_installation
prune "$version" "$(readlink /opt/cfs/previous || true)" "$(readlink /opt/cfs/fallback || true)"
if command -v systemd-sysusers >/dev/null; then
  systemd-sysusers cfs.conf
fi
if [ -d /run/systemd/system ]; then
  systemctl --system daemon-reload || true
fi
