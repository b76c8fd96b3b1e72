apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: {{ .Values.driverName }}}
spec:
  attachRequired: false
  # The kubelet passes fsGroup to the driver, and changes no file itself.
  fsGroupPolicy: File
  # No inline volumes: with them, the author of a pod would choose the directory.
  volumeLifecycleModes: [Persistent]
{{- range $name, $class := .Values.storageClasses }}
{{- if not (kindIs "invalid" $class) }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ $name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ $class.default | default false | quote }}
provisioner: {{ $.Values.driverName }}
allowVolumeExpansion: true
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
{{- with $class.parameters }}
parameters: {{ toJson . }}
{{- end }}
{{- with $class.mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
{{- if include "cfs.hasSnapshots" . }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: {{ .Values.snapshotClass }}}
driver: {{ .Values.driverName }}
deletionPolicy: Delete
{{- end }}
