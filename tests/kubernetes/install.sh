#!/bin/sh
# Installs the programs of the Kubernetes tests into ~/.cache/cfs/kubernetes, and no service:
# Kubernetes and Helm from conda-forge, the container runtime from Debian, and the CSI sidecars and
# csi-sanity from Go modules. The Go programs take about six minutes of CPU time, once.
# With the argument `api`, it stops after the first of those, which has the API server.
set -eu
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/cfs/kubernetes
mkdir -p "$prefix/bin" && cd "$prefix"

# step NAME WORDS...: runs the function NAME, unless it has succeeded with the same words.
step() {
  [ "$(cat "$1.done" 2>/dev/null)" != "$*" ] || return 0
  echo "fetching: $*"
  rm -rf "$1" && mkdir "$1"
  ("$@")
  echo "$*" >"$1.done"
}

conda_forge() {
  client=$(command -v micromamba || command -v conda) || {
    echo "micromamba is missing: install it to fetch Kubernetes from conda-forge" >&2; exit 1; }
  "$client" create -q -y -p "$prefix/conda_forge/env" --override-channels -c conda-forge "$@" >/dev/null
  for name in etcd helm kubectl kubelet kube-apiserver kube-controller-manager kube-scheduler; do
    ln -sf "../conda_forge/env/bin/$name" bin/
  done
}

# The packages are only unpacked, because installing containerd would start it.
debian() {
  cd debian
  apt-get download -qq -o APT::Sandbox::User=root "$@"
  for package in *.deb; do dpkg-deb -x "$package" . && rm "$package"; done
  for name in containerd containerd-shim-runc-v2 ctr runc busybox; do
    ln -sf "../debian/$(find bin usr/bin usr/sbin -name "$name" 2>/dev/null | head -1)" ../bin/
  done
}

# `go install PACKAGE@VERSION` refuses modules with replace directives, so the programs are tools
# of an empty module. The first word holds k8s.io at 0.36, which the provisioner needs.
go_modules() {
  command -v go >/dev/null || { echo "go is missing: install Go 1.26 or later" >&2; exit 1; }
  cd go_modules
  export CGO_ENABLED=0 GOBIN="$prefix/bin"
  client=$1 && shift
  { go mod init cfs.test/kubernetes && go get "$client" && go get -tool "$@"; } 2>get.log ||
    { cat get.log >&2; exit 1; }
  nice go install -mod=mod -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w' tool
  mkdir crd
  install -m 644 "$(go list -m -f '{{.Dir}}' "${client%@*}")"/config/crd/snapshot.*.yaml crd
}

csi=github.com/kubernetes-csi
step conda_forge kubernetes-server=1.34.3 kubernetes-node=1.34.3 kubernetes-client=1.34.3 \
  etcd=3.4.16 kubernetes-helm=4.2.0
[ "${1:-}" != api ] || exit 0
step debian containerd runc containernetworking-plugins busybox-static
step go_modules $csi/external-snapshotter/client/v8@v8.6.0 \
  $csi/csi-test/v5/cmd/csi-sanity@v5.4.0 \
  $csi/external-provisioner/v6/cmd/csi-provisioner@v6.3.0 \
  $csi/external-resizer/v2/cmd/csi-resizer@v2.2.0 \
  $csi/external-snapshotter/v8/cmd/csi-snapshotter@v8.6.0 \
  $csi/external-snapshotter/v8/cmd/snapshot-controller@v8.6.0
