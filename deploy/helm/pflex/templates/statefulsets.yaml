{{- range $role, $about := include "pflex.roles" . | fromYaml }}
{{- $own := get $.Values $role }}
{{- $labels := include "pflex.labels" (list $ $role) }}
{{- $nbd := $own.nbd | default dict }}
{{- $devices := until (int (dig "devices" "count" 0 $own)) }}
{{- $apart := dict "topologyKey" $.Values.topologyKey "labelSelector" (dict "matchLabels" (fromJson $labels)) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $.Release.Name }}-{{ $role }}
  replicas: {{ $own.replicas }}
  # After a power loss no MDM is ready until a majority is running.
  podManagementPolicy: Parallel
  # The operator restarts these pods: a server is ready before its replicas are in sync, and restarting a client
  # interrupts applications.
  updateStrategy: { type: {{ has $role (list "sds" "sdc") | ternary "OnDelete" "RollingUpdate" }} }
  minReadySeconds: 10
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson $.Values.image.pullSecrets }}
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
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
        {{- if $devices }}
        # The group `disk`, which block volumes belong to.
        supplementalGroups: [6]
        {{- end }}
      initContainers:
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
      volumes:
        - name: join
          secret: { secretName: {{ $.Release.Name }}-join, optional: true }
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
        {{- include "pflex.claim" $own.state | nindent 8 }}
    {{- range $devices }}
    - metadata: { name: device{{ . }} }
      spec:
        volumeMode: Block
        {{- include "pflex.claim" $own.devices | nindent 8 }}
    {{- end }}
{{- end }}
