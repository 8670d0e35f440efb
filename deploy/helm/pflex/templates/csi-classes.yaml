{{- if include "pflex.hasCsi" . }}
{{- $driver := .Values.csi.driverName }}
{{- $labels := include "pflex.labels" (list . "csi") }}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: { name: {{ $driver }}, labels: {{ $labels }} }
spec:
  attachRequired: true
  fsGroupPolicy: File
  podInfoOnMount: false
  volumeLifecycleModes: [Persistent]
  # The provisioner publishes capacity only for topology segments, and every node reaches every volume.
  storageCapacity: false
{{- with $class := .Values.storageClass }}
{{- if .create }}
{{- $parameters := dict }}
{{- with (and (not (include "pflex.isExternal" $)) ($.Values.pool).name) }}
{{- /* The driver's default stops working when a second pool appears, unless the first is named `default`. */}}
{{- if ne . "default" }}{{ $_ := set $parameters "pool" . }}{{ end }}
{{- end }}
{{- if .keySecret }}
{{- $_ := set $parameters "encrypted" "true" }}
{{- range list "provisioner" "node-stage" }}
{{- $_ := set $parameters (printf "csi.storage.k8s.io/%s-secret-name" .) $class.keySecret }}
{{- $_ := set $parameters (printf "csi.storage.k8s.io/%s-secret-namespace" .) $.Release.Namespace }}
{{- end }}
{{- end }}
{{- range $key, $value := .parameters }}
{{- /* Numbers from a file are floats, which would print as 1e+06. */}}
{{- $_ := set $parameters $key (kindIs "float64" $value | ternary (int64 $value) $value | toString) }}
{{- end }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ $.Release.Name }}
  labels: {{ $labels }}
  {{- if .default }}
  annotations: { storageclass.kubernetes.io/is-default-class: "true" }
  {{- end }}
provisioner: {{ $driver }}
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
volumeBindingMode: {{ .volumeBindingMode }}
{{- with .mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- with $parameters }}
parameters: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.snapshotClass }}
{{- if and .create (include "pflex.hasSnapshots" $) }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ $.Release.Name }}
  labels: {{ $labels }}
  {{- if .default }}
  annotations: { snapshot.storage.kubernetes.io/is-default-class: "true" }
  {{- end }}
driver: {{ $driver }}
deletionPolicy: {{ .deletionPolicy }}
{{- end }}
{{- if and .create (include "pflex.hasGroupSnapshots" $) }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1beta2
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ $.Release.Name }}
  labels: {{ $labels }}
  {{- if .default }}
  annotations: { groupsnapshot.storage.kubernetes.io/is-default-class: "true" }
  {{- end }}
driver: {{ $driver }}
deletionPolicy: {{ .deletionPolicy }}
{{- end }}
{{- end }}
{{- end }}
