{{- if include "pflex.hasOperator" . }}
{{- $name := printf "%s-operator" .Release.Name }}
{{- $labels := include "pflex.labels" (list . "operator") }}
{{- $external := include "pflex.isExternal" . }}
{{- $csi := include "pflex.hasCsi" . }}
{{- $secrets := list }}
{{- range $role, $_ := include "pflex.roles" . | fromYaml }}
{{- $secrets = append $secrets (printf "%s-join-%s" $.Release.Name $role) }}
{{- end }}
{{- if $csi }}{{ $secrets = append $secrets (printf "%s-join-client" .Release.Name) }}{{ end }}
{{- if and $csi (not $external) }}{{ $secrets = append $secrets (printf "%s-csi" .Release.Name) }}{{ end }}
{{- range $secrets }}
---
# The operator fills this Secret. Without a `data` key here, an upgrade keeps the entries.
apiVersion: v1
kind: Secret
metadata: { name: {{ . }}, labels: {{ $labels }} }
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: {{ $name }}, labels: {{ $labels }} }
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: {{ $name }}, labels: {{ $labels }} }
rules:
  # An annotation makes the kubelet refresh a pod's token file. A DaemonSet's pods have random names.
  - { apiGroups: [""], resources: [pods], verbs: [list, patch] }
  - { apiGroups: [""], resources: [secrets], verbs: [get, patch], resourceNames: {{ toJson $secrets }} }
  {{- if not $external }}
  {{- $pods := list }}
  {{- range $role := list "mdm" "sds" }}
  {{- range until (include "pflex.replicas" (list $ $role) | int) }}
  {{- $pods = append $pods (printf "%s-%s-%d" $.Release.Name $role .) }}
  {{- end }}
  {{- end }}
  - { apiGroups: [""], resources: [pods/status], verbs: [patch], resourceNames: {{ toJson $pods }} }
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create], resourceNames: {{ toJson $pods }} }
  # For an outdated pod that is already down, whose eviction the budget refuses.
  - { apiGroups: [""], resources: [pods], verbs: [delete], resourceNames: {{ toJson $pods }} }
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get]
    resourceNames: [{{ .Release.Name }}-mdm, {{ .Release.Name }}-sds]
  {{- end }}
{{ include "pflex.binding" (list . "Role" $name "operator") }}
{{- if or $csi .Values.faultSetLabel }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: {{ $name }}, labels: {{ $labels }} }
rules:
  # To remove the clients of deleted nodes, and to read the label that names a fault set.
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
{{ include "pflex.binding" (list . "ClusterRole" $name "operator") }}
{{- end }}
{{- if $external }}
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: {{ $name }}, labels: {{ $labels }} }
spec:
  replicas: 1
  # Two operators would replace each other's tokens.
  strategy: { type: Recreate }
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "pflex.controllerPod" (list . "operator") | nindent 6 }}
      containers:
        - name: operator
          {{- include "pflex.operatorContainer" . | nindent 10 }}
          volumeMounts:
            - { name: cluster, mountPath: /etc/pflex/cluster, readOnly: true }
            - {{ include "pflex.tokenMount" . }}
      volumes:
        - name: cluster
          projected:
            sources:
              - secret:
                  name: {{ .Values.external.secret | quote }}
                  items: [{ key: ca-cert.pem, path: ca-cert.pem }]
              - secret:
                  name: {{ .Values.external.adminSecret | quote }}
                  items: [{ key: api-key, path: api-key }]
        - {{- include "pflex.tokenVolume" . | nindent 10 }}
{{- end }}
{{- end }}
