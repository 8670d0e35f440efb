{{- if include "pflex.hasCsi" . }}
{{- $csi := .Values.csi }}
{{- $labels := include "pflex.labels" (list . "csi-controller") }}
{{- /* The provisioner and the resizer turn VolumeAttributesClass on by themselves where Kubernetes has it. */}}
{{- $sidecars := dict "provisioner" (list "--worker-threads=64" "--default-fstype=ext4" "--extra-create-metadata") }}
{{- $_ := set $sidecars "attacher" (list "--worker-threads=64" "--default-fstype=ext4") }}
{{- /* Volumes grow online, so the resizer need not watch all pods. */}}
{{- $_ := set $sidecars "resizer" (list "--workers=16" "--handle-volume-inuse-error=false") }}
{{- if include "pflex.hasSnapshots" . }}
{{- $_ := set $sidecars "snapshotter" (list "--worker-threads=16" "--extra-create-metadata") }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata: { name: {{ .Release.Name }}-csi-controller, labels: {{ $labels }} }
spec:
  replicas: {{ $csi.controller.replicas }}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: { kubectl.kubernetes.io/default-container: plugin }
    spec:
      {{- include "pflex.controllerPod" (list . "csi-controller") | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ .Values.topologyKey | quote }}
                labelSelector: { matchLabels: {{ $labels }} }
      containers:
        - name: plugin
          {{- include "pflex.image" (list . $csi.controller.resources) | nindent 10 }}
          {{- include "pflex.unprivileged" . | nindent 10 }}
          command: [pflex-csi, controller]
          args:
            - --socket=/csi/csi.sock
            - --driver-name={{ $csi.driverName }}
            - --listen-metrics={{ .Values.listen }}:8705
            - --tls=/etc/pflex/cluster
            - --key-file=/etc/pflex/cluster/api-key
          env:
            - { name: PFLEX_MDM, value: {{ include "pflex.mdmAddresses" . | quote }} }
            {{- include "pflex.userEnv" . | indent 12 }}
          ports: [{ name: metrics, containerPort: 8705 }]
          {{- include "pflex.pluginProbes" . | nindent 10 }}
          # A sidecar that loses the socket exits without releasing its lease, so the sidecars must stop first.
          lifecycle: { preStop: { exec: { command: [sleep, "3"] } } }
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: cluster, mountPath: /etc/pflex/cluster, readOnly: true }
        {{- range $name, $arguments := $sidecars }}
        {{- $groups := and (eq $name "snapshotter") (include "pflex.hasGroupSnapshots" $) }}
        - name: {{ $name }}
          image: {{ get $csi.images $name | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          resources: {{ $csi.sidecarResources | default dict | toJson }}
          {{- include "pflex.unprivileged" $ | nindent 10 }}
          args:
            - --csi-address=/csi/csi.sock
            # Fencing a lost node takes up to 70 s.
            - --timeout=2m
            - --retry-interval-start=500ms
            - --retry-interval-max=30s
            - --kube-api-qps=100
            - --kube-api-burst=200
            - --leader-election
            - --leader-election-namespace={{ $.Release.Namespace }}
            - --leader-election-retry-period=2s
            {{- /* With both gates, the snapshotter v8.4.0 hangs after SIGTERM, and keeps its lease. */}}
            - --feature-gates={{ if $groups }}CSIVolumeGroupSnapshot{{ else }}ReleaseLeaderElectionOnExit{{ end }}=true
            {{- toYaml $arguments | nindent 12 }}
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - {{ include "pflex.tokenMount" $ }}
        {{- end }}
      volumes:
        - { name: socket, emptyDir: {} }
        # The plugin waits for the entries, and reads them again when they change.
        - name: cluster
          secret: { secretName: {{ (.Values.external).secret | default (printf "%s-csi" .Release.Name) | quote }} }
        - {{- include "pflex.tokenVolume" . | nindent 10 }}
{{- end }}
