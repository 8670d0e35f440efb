{{/* Parts that several pods and containers have in common. */}}

{{- define "pflex.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
{{- end }}

{{/* The security context of a pod that runs as the image's user. */}}
{{- define "pflex.user" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "pflex.unprivileged" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* Takes (list $ RESOURCES). */}}
{{- define "pflex.image" -}}
{{- $top := first . -}}
image: "{{ $top.Values.image.repository }}:{{ $top.Values.image.tag | default $top.Chart.AppVersion }}"
imagePullPolicy: {{ $top.Values.image.pullPolicy }}
resources: {{ last . | default dict | toJson }}
{{- end }}

{{/* The last entries of a container's `env`. */}}
{{- define "pflex.userEnv" -}}
{{- range $name, $value := .Values.env }}
- { name: {{ $name | quote }}, value: {{ $value | quote }} }
{{- end }}
{{- end }}

{{/* A service account token, for only those containers of a pod that need it. */}}
{{- define "pflex.tokenVolume" -}}
name: token
projected:
  sources:
    - serviceAccountToken: { path: token }
    - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
    - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
{{- end }}

{{- define "pflex.tokenMount" -}}
{ name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
{{- end }}

{{/* Sets the owner of host directories, to which the kubelet does not apply fsGroup. Takes (list $ RESOURCES). */}}
{{- define "pflex.ownContainer" -}}
{{ include "pflex.image" . }}
securityContext:
  runAsNonRoot: false
  runAsUser: 0
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL], add: [CHOWN, FOWNER] }
{{- end }}

{{/* Fields shared by a StatefulSet's join container and its daemon container. Takes (list $ ROLE). */}}
{{- define "pflex.container" -}}
{{- $top := first . }}
{{- $role := last . }}
{{- $values := $top.Values }}
{{- $release := $top.Release.Name }}
{{- $domain := printf "%s.svc.%s" $top.Release.Namespace $values.clusterDomain -}}
{{ include "pflex.image" (list $top (get $values $role).resources) }}
{{ include "pflex.unprivileged" . }}
env:
  - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: PFLEX_ADDRESS, value: "$(POD_NAME).{{ $release }}-{{ $role }}.{{ $domain }}" }
  - { name: PFLEX_LISTEN, value: {{ $values.listen | quote }} }
  - { name: PFLEX_FOUNDER, value: "{{ $release }}-mdm-0" }
  - { name: PFLEX_TLS, value: /var/lib/pflex/data/tls }
  - { name: PFLEX_MDM, value: {{ include "pflex.mdmAddresses" $top | quote }} }
  {{- if and $values.nodes (eq $role "mdm") (gt (int $values.mdm.replicas) 1) }}
  # After a reinstallation no Secret says that the cluster exists, and the first node may have lost its state.
  - { name: PFLEX_PEER_WAIT, value: "20" }
  {{- end }}
  {{- if eq $role "sds" }}
  - name: PFLEX_DEVICES
    value: "{{ range until (include "pflex.deviceCount" $top | int) }}/dev/pflex{{ . }} {{ end }}"
  {{- end }}
  {{- include "pflex.userEnv" $top | indent 2 }}
{{- end }}

{{/* The operator's container, without its mounts: in an MDM's pod, or alone for an external cluster. */}}
{{- define "pflex.operatorContainer" -}}
{{ include "pflex.image" (list . (.Values.operator).resources) }}
{{ include "pflex.unprivileged" . }}
command: [pflex-csi, operator]
args:
  - --release={{ .Release.Name }}
  - --namespace={{ .Release.Namespace }}
  - --client-name-prefix={{ dig "namePrefix" "k8s-" (.Values.client | default dict) }}
  {{- if include "pflex.isExternal" . }}
  - --tls=/etc/pflex/cluster
  - --key-file=/etc/pflex/cluster/api-key
  {{- else }}
  - --tls=/var/lib/pflex/data/tls
  - --in-mdm-pod
  {{- with (.Values.pool).name }}
  - --pool={{ . }}
  {{- if $.Values.pool.erasure }}
  - --pool-erasure={{ $.Values.pool.erasure }}
  {{- else }}
  - --pool-copies={{ $.Values.pool.copies | default 2 }}
  {{- end }}
  {{- end }}
  {{- with .Values.faultSetLabel }}
  - --fault-set-label={{ . }}
  {{- end }}
  {{- if include "pflex.hasCsi" . }}
  - --csi-secret
  {{- end }}
  {{- end }}
env:
  - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: PFLEX_MDM, value: {{ include "pflex.mdmAddresses" . | quote }} }
  {{- include "pflex.userEnv" . | indent 2 }}
{{- end }}

{{/* The placement of both DaemonSets. Takes (list $ NODE-SELECTOR). */}}
{{- define "pflex.nodePod" -}}
{{- $top := first . -}}
{{ include "pflex.pod" $top }}
hostNetwork: true
dnsPolicy: ClusterFirstWithHostNet
# In a graceful node shutdown, critical pods stop after the workloads that write through them.
priorityClassName: {{ $top.Values.csi.priorityClassName | default "" | quote }}
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (last .) | toJson }}
tolerations: {{ $top.Values.csi.tolerations | default list | toJson }}
{{- end }}

{{/* The placement and identity of a Deployment's pods. Takes (list $ COMPONENT). */}}
{{- define "pflex.controllerPod" -}}
{{- $top := first . }}
{{- $own := $top.Values.csi.controller -}}
{{ include "pflex.pod" $top }}
serviceAccountName: {{ $top.Release.Name }}-{{ last . }}
priorityClassName: {{ $own.priorityClassName | default (include "pflex.priorityClass" $top) | quote }}
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") ($own.nodeSelector | default dict) | toJson }}
tolerations: {{ $own.tolerations | default list | toJson }}
securityContext:
  {{- include "pflex.user" . | nindent 2 }}
{{- end }}

{{/* A plugin's /health does not depend on the cluster. */}}
{{- define "pflex.pluginProbes" -}}
startupProbe: { httpGet: { path: /health, port: metrics }, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 150 }
livenessProbe: { httpGet: { path: /health, port: metrics }, periodSeconds: 30, timeoutSeconds: 10 }
{{- end }}
