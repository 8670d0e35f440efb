{{/* What a release consists of. A condition expands to "true" or to nothing. */}}

{{- define "pflex.isExternal" -}}
{{ if (.Values.external).mdm }}true{{ end }}
{{- end }}

{{/* Off after `helm upgrade --reuse-values` from a chart that had no driver. */}}
{{- define "pflex.hasCsi" -}}
{{ if (.Values.csi).enabled }}true{{ end }}
{{- end }}

{{- define "pflex.hasOperator" -}}
{{- $hasCredentials := or (not (include "pflex.isExternal" .)) .Values.external.adminSecret }}
{{- if and $hasCredentials (dig "enabled" true (.Values.operator | default dict)) }}true{{ end }}
{{- end }}

{{- define "pflex.hasSnapshots" -}}
{{- $wanted := toString .Values.csi.snapshots }}
{{- $found := .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1/VolumeSnapshotClass" }}
{{- if or (eq $wanted "true") (and (eq $wanted "auto") $found) }}true{{ end }}
{{- end }}

{{- define "pflex.hasGroupSnapshots" -}}
{{- $wanted := toString .Values.csi.groupSnapshots }}
{{- $found := .Capabilities.APIVersions.Has "groupsnapshot.storage.k8s.io/v1beta2/VolumeGroupSnapshotClass" }}
{{- if and (include "pflex.hasSnapshots" .) (or (eq $wanted "true") (and (eq $wanted "auto") $found)) }}true{{ end }}
{{- end }}

{{/* The roles that have a StatefulSet, their ports, and which port answers /health. */}}
{{- define "pflex.roles" -}}
{{- if not (include "pflex.isExternal" .) }}
mdm: { health: api, ports: { api: 8001, raft: 8002 } }
sds: { health: management, ports: { data: 9700, control: 9100, management: 9200 } }
sdc: { health: management, ports: { control: 8003, management: 8004, nbd: 8005 } }
mgmt: { health: https, ports: { https: 5000 } }
{{- end }}
{{- end }}

{{/* Takes (list $ ROLE). */}}
{{- define "pflex.replicas" -}}
{{- $values := (first .).Values }}
{{- if and $values.nodes (eq (last .) "sds") }}{{ len $values.nodes }}
{{- else }}{{ int (get $values (last .)).replicas }}
{{- end }}
{{- end }}

{{/* The number of devices of each server. */}}
{{- define "pflex.deviceCount" -}}
{{ with .Values.nodes }}{{ len (first .).devices }}{{ else }}{{ int .Values.sds.devices.count }}{{ end }}
{{- end }}

{{/* The MDMs' addresses, separated by commas. */}}
{{- define "pflex.mdmAddresses" -}}
{{- if include "pflex.isExternal" . }}{{ join "," .Values.external.mdm }}
{{- else }}
{{- $domain := printf "%s-mdm.%s.svc.%s" .Release.Name .Release.Namespace .Values.clusterDomain }}
{{- range until (int .Values.mdm.replicas) }}{{ if . }},{{ end }}{{ $.Release.Name }}-mdm-{{ . }}.{{ $domain }}:8001
{{- end }}
{{- end }}
{{- end }}

{{/* The default priority class of the pods on which all claims depend. They must stop after the workloads. */}}
{{- define "pflex.priorityClass" -}}
{{ if include "pflex.hasCsi" . }}{{ .Values.csi.priorityClassName }}{{ end }}
{{- end }}

{{/* The release's directory on each node. */}}
{{- define "pflex.hostDir" -}}
/var/lib/pflex-csi/{{ .Release.Name }}
{{- end }}

{{/* The directory of the volume keys on each node. It is in memory. */}}
{{- define "pflex.keyDir" -}}
/run/pflex-csi/{{ .Release.Name }}/keys
{{- end }}

{{/* Takes (list $ COMPONENT). The StatefulSets' selectors use these labels and are immutable. */}}
{{- define "pflex.labels" -}}
{{- $labels := dict "app.kubernetes.io/name" "pflex" "app.kubernetes.io/instance" (first .).Release.Name }}
{{- set $labels "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{/* Takes (list $ CLAIM), where CLAIM has a size and a storageClass. */}}
{{- define "pflex.claim" -}}
{{- $top := first . -}}
accessModes: [ReadWriteOnce]
resources: { requests: { storage: {{ (last .).size | quote }} } }
{{- if $top.Values.nodes }}
# No such class exists. The name keeps the default class and other volumes away from this claim.
storageClassName: {{ $top.Release.Name }}-nodes
{{- else if (last .).storageClass }}
storageClassName: {{ (last .).storageClass | quote }}
{{- end }}
{{- end }}

{{/* Binds a role to a component's service account. Takes (list $ KIND NAME COMPONENT [NAMESPACE]). */}}
{{- define "pflex.binding" -}}
{{- $top := first . }}
{{- $component := index . 3 -}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ index . 1 }}Binding
metadata:
  name: {{ index . 2 }}
  {{- range slice . 4 }}
  namespace: {{ quote . }}
  {{- end }}
  labels: {{ include "pflex.labels" (list $top $component) }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: {{ index . 1 }}, name: {{ index . 2 }} }
subjects:
  - kind: ServiceAccount
    name: {{ $top.Release.Name }}-{{ $component }}
    namespace: {{ $top.Release.Namespace | quote }}
{{- end }}
