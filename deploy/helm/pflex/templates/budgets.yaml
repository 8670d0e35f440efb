{{- if not (include "pflex.isExternal" .) }}
{{- range $role := list "mdm" "sds" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels: {{ include "pflex.labels" (list $ $role) }}
spec:
  # While a pod is down its peers are unready too, and must stay protected: no `unhealthyPodEvictionPolicy`.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "pflex.labels" (list $ $role) }}
{{- end }}
{{- end }}
