# Delete the versions in /opt/cfs, except those named as arguments and those that a process runs.
prune() {
  running=$(readlink /proc/[0-9]*/exe 2>/dev/null || true)
  for bundle in /opt/cfs/[0-9]*; do
    [ -f "$bundle/BUILD" ] || continue
    case " $* " in *" ${bundle##*/} "*) continue ;; esac
    case "$running" in *"$(readlink -f "$bundle")/libexec/"*) continue ;; esac
    rm -rf --one-file-system "$bundle"
  done
}
