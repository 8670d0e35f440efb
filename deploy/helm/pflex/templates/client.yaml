{{- if include "pflex.hasCsi" . }}
{{- $own := .Values.client }}
{{- $labels := include "pflex.labels" (list . "client") }}
{{- $keys := include "pflex.keyDir" . }}
{{- $operator := include "pflex.hasOperator" . }}
# Separate from the plugin's DaemonSet, so that the process that talks to the network needs no privileges.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: {{ .Release.Name }}-client, labels: {{ $labels }} }
spec:
  # A node's IO pauses while its client restarts.
  updateStrategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 1, maxSurge: 0 } }
  minReadySeconds: 5
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: { kubectl.kubernetes.io/default-container: sdc }
    spec:
      {{- include "pflex.nodePod" (list . ($own.nodeSelector | default .Values.csi.nodeSelector | default dict))
        | nindent 6 }}
      securityContext:
        {{- include "pflex.user" . | nindent 8 }}
        {{- with $.Values.seLinuxOptions }}
        seLinuxOptions: {{ toJson . }}
        {{- end }}
      initContainers:
        - name: own
          args: [own, /var/lib/pflex, {{ $keys }}]
          {{- include "pflex.ownContainer" (list . $own.resources) | nindent 10 }}
          volumeMounts:
            - { name: state, mountPath: /var/lib/pflex }
            - { name: keys, mountPath: {{ $keys }} }
        - name: join
          args: [join, sdc]
          {{- include "pflex.clientContainer" . | nindent 10 }}
          volumeMounts:
            - { name: state, mountPath: /var/lib/pflex }
            - { name: join, mountPath: /var/lib/pflex-join, readOnly: true }
      containers:
        - name: sdc
          args: [client, "{{ $own.ports.control }}", "{{ $own.ports.management }}", {{ $keys }}/volumes.key]
          {{- include "pflex.clientContainer" . | nindent 10 }}
          ports:
            - { name: control, containerPort: {{ $own.ports.control }} }
            - { name: management, containerPort: {{ $own.ports.management }} }
          readinessProbe:
            httpGet: { path: /health, port: management, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 3
          # Not /health, which fails while the cluster is down.
          startupProbe: { tcpSocket: { port: management }, periodSeconds: 2, failureThreshold: 150 }
          livenessProbe: { tcpSocket: { port: management }, periodSeconds: 30, timeoutSeconds: 10 }
          volumeMounts:
            - { name: state, mountPath: /var/lib/pflex }
            - { name: keys, mountPath: {{ $keys }} }
      volumes:
        - { name: state, hostPath: { path: {{ include "pflex.hostDir" . }}/client, type: DirectoryOrCreate } }
        - { name: keys, hostPath: { path: {{ $keys }}, type: DirectoryOrCreate } }
        - name: join
          secret: { secretName: {{ .Release.Name }}-join{{ if $operator }}-client{{ end }}, optional: true }
{{- end }}

{{- define "pflex.clientContainer" -}}
{{ include "pflex.image" (list . .Values.client.resources) }}
{{ include "pflex.unprivileged" . }}
env:
  - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
  - { name: PFLEX_ADDRESS, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
  # The operator names a token after the pod, and an administrator after the client.
  - { name: PFLEX_TOKEN_NAMES, value: "$(POD_NAME) {{ .Values.client.namePrefix }}$(NODE_NAME)" }
  - { name: PFLEX_TLS, value: /var/lib/pflex/data/tls }
  - { name: PFLEX_MDM, value: {{ include "pflex.mdmAddresses" . | quote }} }
  {{- include "pflex.userEnv" . | indent 2 }}
{{- end }}
