{{ include "cfs.daemonSet" (list . "node") }}
      containers:
        - name: plugin
          resources: {{ toJson .Values.nodes.pluginResources }}
          {{- include "cfs.nodeContainer" . | nindent 10 }}
            - {name: kubelet, mountPath: {{ .Values.kubeletDirectory | quote }}, mountPropagation: Bidirectional}
          args:
            - serve
            - csi-node
            - --driver-name={{ .Values.driverName }}
            - --endpoint={{ .Values.kubeletDirectory }}/plugins/{{ .Values.driverName }}/csi.sock
            - --registration={{ .Values.kubeletDirectory }}/plugins_registry/{{ .Values.driverName }}.sock
            - --state={{ include "cfs.state" . }}
            - --node-name=$(NODE)
            - --ready-file=/run/ready
        # Holds the FUSE connections outside the mount pod, and serves them while that is gone.
        - name: standby
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {{ toJson (.Values.nodes.mountResources.limits | default dict) }}
          {{- include "cfs.mountHost" . | nindent 10 }}
            - --standby
