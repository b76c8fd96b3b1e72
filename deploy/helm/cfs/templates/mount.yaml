{{ include "cfs.daemonSet" (list . "mount") }}
      containers:
        - name: mounts
          resources: {{ toJson .Values.nodes.mountResources }}
          {{- include "cfs.mountHost" . | nindent 10 }}
