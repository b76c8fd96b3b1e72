# See docs/kubernetes.md.

# The image of a CFS release, in a registry that your nodes can reach. Required.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The Secret whose key `token` holds the output of `cfs node token --role provisioner`.
tokenSecret: cfs-token

# For a second CFS cluster, install a second release with another name here.
driverName: csi.cfs

kubeletDirectory: /var/lib/kubelet
# Each node keeps its mounts and identities in a subdirectory that is named after the driver.
stateDirectory: /var/lib/cfs-csi

# By name. Set `cfs: null` to leave that class out.
storageClasses:
  cfs:
    default: false
    reclaimPolicy: Delete
    parameters: {}
    mountOptions: []

# Created, together with its sidecar, if the cluster has the VolumeSnapshot resources.
snapshotClass: cfs

controller:
  replicas: 1
  resources: {requests: {cpu: 10m, memory: 64Mi}}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: []

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.0
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  resources: {requests: {cpu: 10m, memory: 32Mi}}

nodes:
  # A read cache on the node's disk for each CFS volume, such as 20G.
  cacheSize: ""
  # The mounts' memory grows with their caches. A limit also applies to the standby.
  mountResources: {requests: {cpu: 100m, memory: 128Mi}}
  pluginResources: {requests: {cpu: 10m, memory: 32Mi}}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
