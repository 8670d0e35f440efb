{{- range $role := list "mdm" "sds" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels: {{ include "pflex.labels" (list $ $role) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "pflex.labels" (list $ $role) }}
{{- end }}
