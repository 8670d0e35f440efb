{{/* The ports of each role, and which of them answers /health. */}}
{{- define "pflex.roles" -}}
mdm: { health: api, ports: { api: 8001, raft: 8002 } }
sds: { health: management, ports: { data: 9700, control: 9100, management: 9200 } }
sdc: { health: management, ports: { control: 8003, management: 8004, nbd: 8005 } }
mgmt: { health: https, ports: { https: 5000 } }
{{- end }}

{{/* Takes (list $ ROLE). */}}
{{- define "pflex.labels" -}}
{{ dict "app.kubernetes.io/name" "pflex" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{/* Takes a size and a storageClass. */}}
{{- define "pflex.claim" -}}
accessModes: [ReadWriteOnce]
resources: { requests: { storage: {{ .size | quote }} } }
{{- with .storageClass }}
storageClassName: {{ . | quote }}
{{- end }}
{{- end }}

{{/* Fields shared by the join container and the daemon container. Takes (list $ ROLE). */}}
{{- define "pflex.container" -}}
{{- $top := first . }}
{{- $role := last . }}
{{- $values := $top.Values }}
{{- $release := $top.Release.Name }}
{{- $domain := printf "%s.svc.%s" $top.Release.Namespace $values.clusterDomain -}}
image: "{{ $values.image.repository }}:{{ $values.image.tag | default $top.Chart.AppVersion }}"
imagePullPolicy: {{ $values.image.pullPolicy }}
resources: {{ (get $values $role).resources | toJson }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
env:
  - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: PFLEX_ADDRESS, value: "$(POD_NAME).{{ $release }}-{{ $role }}.{{ $domain }}" }
  - { name: PFLEX_LISTEN, value: {{ $values.listen | quote }} }
  - { name: PFLEX_FOUNDER, value: "{{ $release }}-mdm-0" }
  - { name: PFLEX_TLS, value: /var/lib/pflex/data/tls }
  - name: PFLEX_MDM
    value: "{{ range until (int $values.mdm.replicas) }}{{ if . }},{{ end }}{{ $release }}-mdm-{{ . }}.{{ $release }}-mdm.{{ $domain }}:8001{{ end }}"
  {{- if eq $role "sds" }}
  - { name: PFLEX_DEVICES, value: "{{ range until (int $values.sds.devices.count) }}/dev/pflex{{ . }} {{ end }}" }
  {{- end }}
  {{- range $name, $value := $values.env }}
  - { name: {{ $name | quote }}, value: {{ $value | quote }} }
  {{- end }}
{{- end }}
