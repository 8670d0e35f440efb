{{- if include "pflex.hasCsi" . }}
{{- $csi := .Values.csi }}
{{- $labels := include "pflex.labels" (list . "csi-node") }}
{{- $dir := include "pflex.hostDir" . }}
{{- $keys := include "pflex.keyDir" . }}
{{- $kubelet := clean $csi.kubeletDir }}
{{- $sockets := printf "%s/plugins/%s" $kubelet $csi.driverName }}
{{- $selector := merge dict (.Values.client.nodeSelector | default dict) ($csi.nodeSelector | default dict) }}
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: {{ .Release.Name }}-csi-node, labels: {{ $labels }} }
spec:
  # A node has one attach service, and its IO may pause while that restarts.
  updateStrategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 1, maxSurge: 0 } }
  minReadySeconds: 5
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: { kubectl.kubernetes.io/default-container: plugin }
    spec:
      {{- include "pflex.nodePod" (list . $selector) | nindent 6 }}
      # The processes that keep fuse devices alive must outlive this pod.
      hostPID: true
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      containers:
        # No mount of the kubelet's directory here: the holders of fuse devices would pin the workloads' mounts.
        - name: attach
          {{- include "pflex.image" (list . ($csi.resources).attach) | nindent 10 }}
          securityContext: { privileged: true, readOnlyRootFilesystem: true }
          args: [attachd]
          env:
            - { name: PFLEX_ATTACH_ROOT, value: {{ $dir }}/attach }
            - { name: PFLEX_ATTACH_HOST_CGROUPS, value: /host/cgroup }
            {{- include "pflex.userEnv" . | indent 12 }}
          volumeMounts:
            - { name: attach, mountPath: {{ $dir }}/attach }
            - { name: client, mountPath: {{ $dir }}/client, readOnly: true }
            - { name: dev, mountPath: /dev }
            - { name: cgroup, mountPath: /host/cgroup }
            {{- if $csi.modulesDir }}
            - { name: modules, mountPath: /lib/modules, readOnly: true }
            {{- end }}
        - name: plugin
          {{- include "pflex.image" (list . ($csi.resources).plugin) | nindent 10 }}
          securityContext: { privileged: true }
          args:
            - plugin
            - "{{ $csi.metricsPort }}"
            - node
            - --socket=/csi/csi.sock
            - --driver-name={{ $csi.driverName }}
            - --client-name={{ .Values.client.namePrefix }}$(NODE_NAME)
            - --client-dir={{ $dir }}/client/data
            - --state-dir={{ $dir }}/node
            - --volume-key-file={{ $keys }}/volumes.key
          env:
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: PFLEX_ADDRESS, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: PFLEX_ATTACH_ROOT, value: {{ $dir }}/attach }
            {{- include "pflex.userEnv" . | indent 12 }}
          ports: [{ name: metrics, containerPort: {{ $csi.metricsPort }} }]
          {{- include "pflex.pluginProbes" . | nindent 10 }}
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional }
            - { name: attach, mountPath: {{ $dir }}/attach }
            - { name: client, mountPath: {{ $dir }}/client }
            - { name: state, mountPath: {{ $dir }}/node }
            - { name: keys, mountPath: {{ $keys }} }
            - { name: dev, mountPath: /dev }
        - name: registrar
          image: {{ $csi.images.registrar | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          resources: {{ $csi.sidecarResources | default dict | toJson }}
          # SELinux denies an unprivileged container the plugin's socket.
          securityContext: { privileged: true, readOnlyRootFilesystem: true }
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $sockets }}/csi.sock
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: registration, mountPath: /registration }
      volumes:
        - { name: kubelet, hostPath: { path: {{ quote $kubelet }}, type: Directory } }
        - { name: registration, hostPath: { path: "{{ $kubelet }}/plugins_registry", type: Directory } }
        - { name: socket, hostPath: { path: {{ quote $sockets }}, type: DirectoryOrCreate } }
        - { name: attach, hostPath: { path: {{ $dir }}/attach, type: DirectoryOrCreate } }
        - { name: client, hostPath: { path: {{ $dir }}/client, type: DirectoryOrCreate } }
        - { name: state, hostPath: { path: {{ $dir }}/node, type: DirectoryOrCreate } }
        - { name: keys, hostPath: { path: {{ $keys }}, type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        - { name: cgroup, hostPath: { path: /sys/fs/cgroup, type: Directory } }
        {{- with $csi.modulesDir }}
        - { name: modules, hostPath: { path: {{ quote . }} } }
        {{- end }}
{{- end }}
