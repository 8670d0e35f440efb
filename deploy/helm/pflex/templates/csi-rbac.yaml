{{- if include "pflex.hasCsi" . }}
{{- $name := printf "%s-csi-controller" .Release.Name }}
{{- $labels := include "pflex.labels" (list . "csi-controller") }}
{{- $namespaces := .Values.csi.secretNamespaces | default list | uniq }}
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: {{ $name }}, labels: {{ $labels }} }
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: {{ $name }}, labels: {{ $labels }} }
rules:
  - { apiGroups: [""], resources: [events], verbs: [create, patch] }
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete] }
  # The provisioner puts a finalizer on the source of a clone.
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, volumeattributesclasses, csinodes]
    verbs: [get, list, watch]
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch] }
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch] }
  {{- if include "pflex.hasSnapshots" . }}
  # It also puts one on a snapshot that is being restored.
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch] }
  {{- end }}
  {{- if include "pflex.hasGroupSnapshots" . }}
  - { apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotclasses], verbs: [get, list, watch] }
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents]
    verbs: [get, list, watch, patch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents/status]
    verbs: [update, patch]
  {{- end }}
  {{- if has "*" $namespaces }}
  - { apiGroups: [""], resources: [secrets], verbs: [get] }
  {{- end }}
{{ include "pflex.binding" (list . "ClusterRole" $name "csi-controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: {{ $name }}, labels: {{ $labels }} }
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update] }
  {{- with .Values.storageClass.keySecret }}
  - { apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: [{{ quote . }}] }
  {{- end }}
{{ include "pflex.binding" (list . "Role" $name "csi-controller") }}
{{- range without $namespaces "*" }}
{{- $role := printf "%s-csi-keys" $.Release.Name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: {{ $role }}, namespace: {{ quote . }}, labels: {{ $labels }} }
rules:
  - { apiGroups: [""], resources: [secrets], verbs: [get] }
{{ include "pflex.binding" (list $ "Role" $role "csi-controller" .) }}
{{- end }}
{{- end }}
