{{- /* With `nodes`: a PersistentVolume for each claim of the StatefulSets. Pod N of each role is on entry N. */}}
{{- if .Values.nodes }}
{{- range $role, $_ := include "pflex.roles" . | fromYaml }}
{{- $own := get $.Values $role }}
{{- range $number := until (include "pflex.replicas" (list $ $role) | int) }}
{{- $node := index $.Values.nodes $number }}
{{- $paths := dict "state" (printf "%s/%s-%d" (include "pflex.hostDir" $) $role $number) }}
{{- if eq $role "sds" }}
{{- range $index, $path := $node.devices }}{{ $_ := set $paths (printf "device%d" $index) $path }}{{ end }}
{{- end }}
{{- range $volume, $path := $paths }}
{{- $claim := printf "%s-%s-%s-%d" $volume $.Release.Name $role $number }}
{{- $name := printf "%s-%s" $.Release.Namespace $claim }}
{{- if ((lookup "v1" "PersistentVolume" "" $name).metadata).deletionTimestamp }}
{{- fail (printf "PersistentVolume %s is being deleted; try again when it and claim %s are gone" $name $claim) }}
{{- end }}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $name }}
  labels: {{ include "pflex.labels" (list $ $role) }}
spec:
  storageClassName: {{ $.Release.Name }}-nodes
  claimRef: { namespace: {{ $.Release.Namespace | quote }}, name: {{ $claim }} }
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  {{- if eq $volume "state" }}
  capacity: { storage: {{ $own.state.size | quote }} }
  # Not a `local` volume, whose directory must already exist.
  hostPath: { path: {{ $path }}, type: DirectoryOrCreate }
  {{- else }}
  # The size is nominal, to match the claim. A server uses the whole disk.
  capacity: { storage: {{ $own.devices.size | quote }} }
  volumeMode: Block
  local: { path: {{ $path | quote }} }
  {{- end }}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{ key: kubernetes.io/hostname, operator: In, values: [{{ $node.name | quote }}] }]
{{- end }}
{{- end }}
{{- end }}
{{- end }}
