{{- range $role, $about := include "pflex.roles" . | fromYaml }}
{{- $own := get $.Values $role }}
{{- $labels := include "pflex.labels" (list $ $role) }}
{{- $nbd := $own.nbd | default dict }}
{{- $devices := until (eq $role "sds" | ternary (include "pflex.deviceCount" $ | int) 0) }}
{{- $holdsData := has $role (list "mdm" "sds") }}
{{- $operator := include "pflex.hasOperator" $ }}
{{- $runsOperator := and $operator (eq $role "mdm") }}
{{- $apart := dict "topologyKey" $.Values.topologyKey "labelSelector" (dict "matchLabels" (fromJson $labels)) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $.Release.Name }}-{{ $role }}
  replicas: {{ include "pflex.replicas" (list $ $role) }}
  # After a power loss no MDM is ready until a majority is running.
  podManagementPolicy: Parallel
  # A rolling update ignores disruption budgets, so the operator evicts MDMs and servers instead. Restarting an NBD
  # client interrupts applications, so the administrator picks the moment.
  updateStrategy: { type: {{ eq $role "mgmt" | ternary "RollingUpdate" "OnDelete" }} }
  {{- if $.Values.nodes }}
  # Uninstalling deletes the claims and their PersistentVolumes. The data stays on the nodes for a new installation.
  # A volume does not bind to a recreated claim, so `kubectl scale` must keep the claims.
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Delete, whenScaled: Retain }
  {{- end }}
  minReadySeconds: 10
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: { kubectl.kubernetes.io/default-container: {{ $role }} }
    spec:
      {{- include "pflex.pod" $ | nindent 6 }}
      {{- if $runsOperator }}
      serviceAccountName: {{ $.Release.Name }}-operator
      {{- end }}
      {{- if and $operator $holdsData }}
      readinessGates: [{ conditionType: pflex.io/redundant }]
      {{- end }}
      {{- with $own.priorityClassName | default (and $holdsData (include "pflex.priorityClass" $)) }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      nodeSelector: {{ $own.nodeSelector | default dict | toJson }}
      tolerations: {{ $own.tolerations | default list | toJson }}
      affinity:
        podAntiAffinity:
          {{- if eq $.Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $apart }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{ weight: 100, podAffinityTerm: {{ toJson $apart }} }]
          {{- end }}
      securityContext:
        {{- include "pflex.user" . | nindent 8 }}
        {{- with $.Values.seLinuxOptions }}
        seLinuxOptions: {{ toJson . }}
        {{- end }}
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        {{- if $devices }}
        supplementalGroups: [{{ dig "devices" "group" 6 $own | int }}]
        {{- end }}
      initContainers:
        {{- if $.Values.nodes }}
        - name: own
          args: [own, /var/lib/pflex]
          {{- include "pflex.ownContainer" (list $ $own.resources) | nindent 10 }}
          volumeMounts:
            - { name: state, mountPath: /var/lib/pflex }
        {{- end }}
        - name: join
          args: [join, {{ $role }}]
          {{- include "pflex.container" (list $ $role) | nindent 10 }}
          volumeMounts:
            - { name: state, mountPath: /var/lib/pflex }
            - { name: join, mountPath: /var/lib/pflex-join, readOnly: true }
      containers:
        - name: {{ $role }}
          args:
            - run
            - {{ $role }}
            {{- if or $nbd.tlsSecret $nbd.insecure }}
            - --set=nbd=$(PFLEX_ADDRESS):8005
            - --set=listen_nbd=$(PFLEX_LISTEN):8005
            - --set={{ if $nbd.tlsSecret }}nbd_tls={certificates="/etc/pflex/nbd"}{{ else }}nbd_require_tls=false{{ end }}
            {{- end }}
          {{- include "pflex.container" (list $ $role) | nindent 10 }}
          ports:
            {{- range $name, $port := $about.ports }}
            - { name: {{ $name }}, containerPort: {{ $port }} }
            {{- end }}
          readinessProbe:
            httpGet: { path: /health, port: {{ $about.health }}, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 3
          # Not /health: it fails without a quorum or with one bad disk, and a restart would make both worse.
          startupProbe: { tcpSocket: { port: {{ $about.health }} }, periodSeconds: 5, failureThreshold: 60 }
          livenessProbe: { tcpSocket: { port: {{ $about.health }} }, periodSeconds: 30 }
          volumeMounts:
            - { name: state, mountPath: /var/lib/pflex }
            {{- if $nbd.tlsSecret }}
            - { name: nbd-tls, mountPath: /etc/pflex/nbd, readOnly: true }
            {{- end }}
          {{- with $devices }}
          volumeDevices:
            {{- range . }}
            - { name: device{{ . }}, devicePath: /dev/pflex{{ . }} }
            {{- end }}
          {{- end }}
        {{- if $runsOperator }}
        # No probe: the MDM must run whatever happens to the operator.
        - name: operator
          {{- include "pflex.operatorContainer" $ | nindent 10 }}
          volumeMounts:
            - { name: state, mountPath: /var/lib/pflex, readOnly: true }
            - {{ include "pflex.tokenMount" $ }}
        {{- end }}
      volumes:
        # The operator's token replaces one of the same name that was made by hand.
        - name: join
          projected:
            sources:
              - secret: { name: {{ $.Release.Name }}-join, optional: true }
              - secret: { name: {{ $.Release.Name }}-join-{{ $role }}, optional: true }
        {{- if $runsOperator }}
        - {{- include "pflex.tokenVolume" $ | nindent 10 }}
        {{- end }}
        {{- with $nbd.tlsSecret }}
        - name: nbd-tls
          secret:
            secretName: {{ . | quote }}
            items:
              - { key: ca.crt, path: ca-cert.pem }
              - { key: tls.crt, path: server-cert.pem }
              - { key: tls.key, path: server-key.pem }
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: state }
      spec:
        {{- include "pflex.claim" (list $ $own.state) | nindent 8 }}
    {{- range $devices }}
    - metadata: { name: device{{ . }} }
      spec:
        volumeMode: Block
        {{- include "pflex.claim" (list $ $own.devices) | nindent 8 }}
    {{- end }}
{{- end }}
