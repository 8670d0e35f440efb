{{- range $role, $about := include "pflex.roles" . | fromYaml }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels: {{ include "pflex.labels" (list $ $role) }}
spec:
  clusterIP: None
  # Daemons must find one another in order to become ready.
  publishNotReadyAddresses: true
  selector: {{ include "pflex.labels" (list $ $role) }}
  ports:
    {{- range $name, $port := $about.ports }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}
{{- end }}
