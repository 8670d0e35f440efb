{{- if include "pflex.hasCsi" . }}
{{- $wanted := dig "priorityQuota" "auto" .Values.csi | toString }}
{{- if or (eq $wanted "true") (and (eq $wanted "auto") (contains "gke" .Capabilities.KubeVersion.Version)) }}
# Outside kube-system, GKE admits a pod of these classes only if a quota names them.
apiVersion: v1
kind: ResourceQuota
metadata: { name: {{ .Release.Name }}-critical-pods, labels: {{ include "pflex.labels" (list . "csi") }} }
spec:
  hard: { pods: 100k }
  scopeSelector:
    matchExpressions:
      - { scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical] }
{{- end }}
{{- end }}
