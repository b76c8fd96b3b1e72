{{- define "cfs.image" -}}
image: {{ required "set image to the CFS image in your registry; see docs/kubernetes.md" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
{{- end }}

{{- define "cfs.labels" -}}
app.kubernetes.io/name: cfs
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "cfs.state" -}}
{{ .Values.stateDirectory }}/{{ .Values.driverName }}
{{- end }}

{{- define "cfs.hasSnapshots" -}}
{{ if and .Values.snapshotClass (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1") }}true{{ end }}
{{- end }}

{{/* What both DaemonSets have in common, up to their containers. Takes (list $ COMPONENT). */}}
{{- define "cfs.daemonSet" -}}
{{- $component := index . 1 }}
{{- with index . 0 -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-{{ $component }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cfs.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "cfs.labels" . | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  # The new pod is ready before the old one ends, so two pods always hold each FUSE connection.
  updateStrategy:
    rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}
  template:
    metadata:
      labels:
        {{- include "cfs.labels" . | nindent 8 }}
        app.kubernetes.io/component: {{ $component }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # A mount must not depend on the pod network, and reads its callers' groups from /proc.
      hostNetwork: true
      hostPID: true
      priorityClassName: system-node-critical
      # A pod stays until another has taken its mounts over, which usually takes seconds.
      terminationGracePeriodSeconds: 300
      securityContext: {runAsUser: 0, runAsGroup: 0}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodes.nodeSelector }}
      tolerations: {{ toJson .Values.nodes.tolerations }}
      volumes:
        - name: state
          hostPath: {path: {{ include "cfs.state" . | quote }}, type: DirectoryOrCreate}
        - name: token
          secret: {secretName: {{ .Values.tokenSecret | quote }}, defaultMode: 256}
        {{- if eq $component "node" }}
        - name: kubelet
          hostPath: {path: {{ .Values.kubeletDirectory | quote }}, type: Directory}
        {{- end }}
{{- end }}
{{- end }}

{{/* What the containers on a node have in common, up to their further volume mounts. */}}
{{- define "cfs.nodeContainer" -}}
{{ include "cfs.image" . }}
securityContext: {privileged: true}
env:
  - name: NODE
    valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
startupProbe:
  exec: {command: [test, -e, /run/ready]}
  periodSeconds: 2
  timeoutSeconds: 10
  failureThreshold: 900
volumeMounts:
  - {name: state, mountPath: {{ include "cfs.state" . | quote }}, mountPropagation: Bidirectional}
{{- end }}

{{/* A container that runs mounts, ending with its arguments. */}}
{{- define "cfs.mountHost" -}}
{{ include "cfs.nodeContainer" . }}
  - {name: token, mountPath: /etc/cfs-token, readOnly: true}
args:
  - serve
  - csi-mounts
  - --token-file=/etc/cfs-token/token
  - --state={{ include "cfs.state" . }}
  - --node-name=$(NODE)
  - --ready-file=/run/ready
  {{- with .Values.nodes.cacheSize }}
  - --cache-size={{ . }}
  {{- end }}
{{- end }}
