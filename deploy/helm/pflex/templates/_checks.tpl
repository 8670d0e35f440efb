{{/* Rejects invalid combinations of values, with clearer messages than values.schema.json could give. */}}
{{- define "pflex.checks" -}}
{{- $values := .Values }}
{{- $csi := include "pflex.hasCsi" . }}
{{- if and $csi (not (and $values.csi.images $values.client $values.storageClass $values.snapshotClass)) }}
{{- fail "csi.enabled: the driver's default values are missing; use --reset-then-reuse-values, not --reuse-values" }}
{{- end }}

{{- if include "pflex.isExternal" . }}
{{- if not $csi }}{{ fail "external.mdm: with csi.enabled=false there is nothing to install" }}{{ end }}
{{- if $values.nodes }}{{ fail "nodes: not allowed with an external cluster; remove nodes or external.mdm" }}{{ end }}
{{- if not $values.external.secret }}
{{- fail "external.secret is empty; name a Secret with the entries ca-cert.pem and api-key" }}
{{- end }}
{{- else }}
{{- if or ($values.external).secret ($values.external).adminSecret }}
{{- fail "external.mdm is empty; list the addresses of the external cluster's MDMs" }}
{{- end }}
{{- if and $csi (not (include "pflex.hasOperator" .)) }}
{{- fail "operator.enabled=false: the CSI driver gets its API key from the operator; set csi.enabled=false too" }}
{{- end }}
{{- include "pflex.checkNodes" . }}
{{- include "pflex.checkShrinking" . }}
{{- $servers := include "pflex.replicas" (list . "sds") | int }}
{{- if and ($values.pool).name ($values.pool).erasure }}
{{- $scheme := splitList "+" $values.pool.erasure }}
{{- $shards := add (first $scheme) (last $scheme) | int }}
{{- if gt $shards $servers }}
{{- fail (printf "pool.erasure: %s needs %d servers, and there are %d" $values.pool.erasure $shards $servers) }}
{{- end }}
{{- else if and ($values.pool).name (gt (int $values.pool.copies) $servers) }}
{{- fail (printf "pool.copies: %d copies need as many servers, and there are %d" (int $values.pool.copies) $servers) }}
{{- end }}
{{- if and $csi .Release.IsInstall $values.storageClass.create $values.storageClass.default (not $values.nodes) }}
{{- range $role := list "mdm" "sds" "sdc" "mgmt" }}
{{- $own := get $values $role }}
{{- if and $own.replicas (not (and $own.state.storageClass $values.sds.devices.storageClass)) }}
{{- $remedy := printf "set nodes, or the storageClass of %s.state and sds.devices" $role }}
{{- fail (printf "storageClass.default: the cluster cannot store its own data in its own class; %s" $remedy) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- if $csi }}
{{- $ports := list $values.client.ports.control $values.client.ports.management $values.csi.metricsPort }}
{{- if ne (len (uniq (toStrings $ports))) 3 }}
{{- fail "client.ports.control, client.ports.management and csi.metricsPort must differ" }}
{{- end }}
{{- range $label, $value := $values.client.nodeSelector }}
{{- if ne $value (dig $label $value ($values.csi.nodeSelector | default dict)) }}
{{- fail (printf "client.nodeSelector and csi.nodeSelector disagree on %s, so no node would run both" $label) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Scaling down ignores the disruption budgets. */}}
{{- define "pflex.checkShrinking" -}}
{{- range $role := list "mdm" "sds" }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
{{- $old := ((lookup "apps/v1" "StatefulSet" $.Release.Namespace $name).spec).replicas | int }}
{{- $new := include "pflex.replicas" (list $ $role) | int }}
{{- if lt $new (eq $role "mdm" | ternary (add1 (div $old 2)) (sub $old 1)) }}
{{- $remedy := printf "remove them from pflex, then run `kubectl scale statefulset %s --replicas=%d`" $name $new }}
{{- fail (printf "%s would lose %d of its %d pods at once, which can stop IO; %s" $name (sub $old $new) $old $remedy) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "pflex.checkNodes" -}}
{{- with $nodes := .Values.nodes }}
{{- if lt (len $nodes) 2 }}
{{- fail "nodes: a cluster needs 2 servers; for a trial, list a node several times and set antiAffinity=preferred" }}
{{- end }}
{{- range $role := list "mdm" "sdc" "mgmt" }}
{{- $replicas := int (get $.Values $role).replicas }}
{{- if gt $replicas (len $nodes) }}
{{- fail (printf "%s.replicas is %d, but nodes has only %d entries" $role $replicas (len $nodes)) }}
{{- end }}
{{- end }}
{{- $count := len (first $nodes).devices }}
{{- $seen := dict }}
{{- range $node := $nodes }}
{{- if ne (len $node.devices) $count }}
{{- fail (printf "nodes: %s has %d devices, but each entry needs %d, like the first" .name (len .devices) $count) }}
{{- end }}
{{- if and (hasKey $seen $node.name) (eq $.Values.antiAffinity "required") }}
{{- fail (printf "nodes: %s is listed twice; for a trial without redundancy, set antiAffinity=preferred" .name) }}
{{- end }}
{{- $devices := concat (get $seen $node.name | default list) $node.devices }}
{{- if ne (len (uniq $devices)) (len $devices) }}
{{- fail (printf "nodes: a device of %s is listed twice: %s" $node.name (join ", " $devices)) }}
{{- end }}
{{- $_ := set $seen $node.name $devices }}
{{- end }}
{{- end }}
{{- end }}
