apiVersion: v2
name: cfs
description: The CSI driver of CFS, for a cluster whose servers run outside Kubernetes
# `make dist` sets both to the version of the release.
version: 0.0.0
appVersion: 0.0.0
kubeVersion: ">=1.26.0-0"
