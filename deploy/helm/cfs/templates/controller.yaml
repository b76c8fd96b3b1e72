{{- $confined := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- $sidecars := dict "provisioner" (list "--extra-create-metadata") "resizer" (list "--handle-volume-inuse-error=false") }}
{{- if include "cfs.hasSnapshots" . }}
{{- $_ := set $sidecars "snapshotter" (list "--extra-create-metadata") }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-controller
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cfs.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels:
      {{- include "cfs.labels" . | nindent 6 }}
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        {{- include "cfs.labels" . | nindent 8 }}
        app.kubernetes.io/component: controller
    spec:
      serviceAccountName: {{ .Release.Name }}-controller
      enableServiceLinks: false
      priorityClassName: system-cluster-critical
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.controller.nodeSelector }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      volumes:
        - name: socket
          emptyDir: {}
        - name: token
          secret: {secretName: {{ .Values.tokenSecret | quote }}, defaultMode: 288}
      containers:
        - name: driver
          {{- include "cfs.image" . | nindent 10 }}
          args:
            - serve
            - csi
            - --driver-name={{ .Values.driverName }}
            - --endpoint=/csi/csi.sock
            - --token-file=/etc/cfs-token/token
          securityContext: {{ toJson $confined }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: token, mountPath: /etc/cfs-token, readOnly: true}
        {{- range $name, $options := $sidecars }}
        - name: {{ $name }}
          image: {{ index $.Values.sidecars $name | quote }}
          imagePullPolicy: {{ $.Values.imagePullPolicy }}
          args: {{ concat (list "--csi-address=/csi/csi.sock" "--timeout=60s" "--leader-election") $options | toJson }}
          securityContext: {{ toJson $confined }}
          resources: {{ toJson $.Values.sidecars.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
