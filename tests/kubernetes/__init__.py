"""Tests of the CSI driver on real Kubernetes, in namespaces that have no route out.

install.sh  installs Kubernetes, the container runtime, the sidecars and csi-sanity
sandbox     machines made of namespaces and a cgroup subtree
cluster     a control plane, CFS servers and kubelets on such machines
images      the images that the pods run
manual      runs the commands of docs/kubernetes.md
workloads   claims and pods
"""
