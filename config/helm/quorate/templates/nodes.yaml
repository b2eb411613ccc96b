{{- include "quorate.checkValues" . -}}
{{- include "quorate.checkKeys" . -}}
{{- include "quorate.checkChanges" . -}}
{{- $name := include "quorate.name" . -}}
{{- $nodes := .Values.nodes -}}
{{- $pod := include "quorate.nodePod" . -}}
{{- include "quorate.checkReady" (list . (sha256sum $pod)) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    quorate/transport: {{ include "quorate.transport" . | quote }}
    quorate/pod-checksum: {{ sha256sum $pod | quote }}
    quorate/storage: {{ toJson $nodes.storage | quote }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $nodes.count }}
  # No node of a new cluster is ready until all run, so the nodes must start together.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
  template:
    {{- $pod }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $nodes.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ $nodes.storage.size }}}}
{{- if $nodes.disruptionBudget }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
{{- end }}

{{- /* The pod template. A change of it restarts the nodes. */}}
{{- define "quorate.nodePod" -}}
{{- $name := include "quorate.name" . -}}
{{- $nodes := .Values.nodes -}}
{{- $domain := include "quorate.domain" . -}}
{{- /* `helm upgrade --reuse-values` from an earlier chart has no defaults for this value. */ -}}
{{- $accepted := .Values.keys.acceptedClusterSecret | default dict -}}
{{- $keys := list "clusterSecret" "adminKey" "encryptionKey" -}}
{{- /* A further cell gets the workers' key from its home. */ -}}
{{- if not .Values.cell.home }}{{ $keys = append $keys "workerKey" }}{{ end -}}
{{- $scheme := include "quorate.scheme" . | upper }}
    metadata:
      labels:
        {{- include "quorate.selector" . | nindent 8 }}
        app.kubernetes.io/component: node
        {{- with $nodes.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with $nodes.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "quorate.pod" (list . $nodes) | nindent 6 }}
      terminationGracePeriodSeconds: {{ int $nodes.terminationGracePeriodSeconds }}
      {{- with $nodes.spreadOver }}
      topologySpreadConstraints:
        {{- range . }}
        - maxSkew: 1
          topologyKey: {{ quote . }}
          whenUnsatisfiable: DoNotSchedule
          # Otherwise a tainted machine counts as an empty place, and keeps further pods Pending.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "quorate.selector" $ | nindent 14 }}
              app.kubernetes.io/component: node
        {{- end }}
      {{- end }}
      containers:
        - name: node
          image: {{ include "quorate.image" . | quote }}
          {{- include "quorate.container" (list . $nodes) | nindent 10 }}
          {{- if $nodes.maintenance }}
          command: [sh, -c, "trap 'exit 0' TERM; while sleep 1; do :; done"]
          {{- else }}
          # Settings are flags: a node refuses an unknown flag, and a wrong one affects only updated pods.
          args:
            - node
            {{- range $setting, $value := $nodes.settings }}
            {{- $flag := replace "_" "-" $setting }}
            {{- if kindIs "bool" $value }}
            - --{{ if not $value }}no-{{ end }}{{ $flag }}
            {{- else }}
            - {{ printf "--%s=%s" $flag (ternary $value (toJson $value) (kindIs "string" $value)) | quote }}
            {{- end }}
            {{- end }}
          {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: QUORATE_CONFIG, value: "/etc/quorate/members/$(POD).toml"}
            - {name: QUORATE_NAME, value: "$(POD)"}
            - {name: QUORATE_DATA, value: /data}
            - {name: QUORATE_LISTEN, value: "0.0.0.0:7001"}
            - {name: QUORATE_HTTP, value: "0.0.0.0:8000"}
            - {name: QUORATE_ADVERTISE, value: "$(POD).{{ $domain }}:7001"}
            - {name: QUORATE_ADVERTISE_HTTP, value: "$(POD).{{ $domain }}:8000"}
            - {name: QUORATE_UNREADY_SECONDS, value: "5"}
            - {name: QUORATE_CLUSTER_SECRET_FILE, value: /etc/quorate/keys/cluster_secret}
            {{- if $accepted.existingSecret }}
            - {name: QUORATE_ACCEPTED_CLUSTER_SECRET_FILE, value: /etc/quorate/keys/accepted_cluster_secret}
            {{- end }}
            - {name: QUORATE_ACCESS_KEY_FILE, value: /etc/quorate/keys/admin_key}
            {{- if has "workerKey" $keys }}
            - {name: QUORATE_WORKER_KEY_FILE, value: /etc/quorate/keys/worker_key}
            {{- end }}
            - {name: QUORATE_ENCRYPTION_KEY_FILE, value: /etc/quorate/keys/encryption_key}
            {{- range $purpose, $prefix := dict "api" "HTTP" "raft" "RAFT" }}
            {{- if (get $.Values.tls $purpose).existingSecret }}
            - {name: QUORATE_{{ $prefix }}_TLS_CA, value: /etc/quorate/tls-{{ $purpose }}/ca.crt}
            - {name: QUORATE_{{ $prefix }}_TLS_CERT, value: /etc/quorate/tls-{{ $purpose }}/tls.crt}
            - {name: QUORATE_{{ $prefix }}_TLS_KEY, value: /etc/quorate/tls-{{ $purpose }}/tls.key}
            {{- end }}
            {{- end }}
            # These let `kubectl exec POD -- quorate ...` work without options.
            - {name: QUORATE_NODES, value: "{{ lower $scheme }}://$(POD).{{ $domain }}:8000"}
            - {name: QUORATE_KEY_FILE, value: /etc/quorate/keys/admin_key}
            {{- if .Values.tls.api.existingSecret }}
            - {name: QUORATE_TLS_CA, value: /etc/quorate/tls-api/ca.crt}
            {{- end }}
            {{- with $nodes.env }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: raft, containerPort: 7001}
            - {name: api, containerPort: 8000}
          {{- if not $nodes.maintenance }}
          startupProbe:
            httpGet: {path: /livez, port: api, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: {{ div (add1 $nodes.startupSeconds) 2 }}
          readinessProbe:
            httpGet: {path: /readyz, port: api, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: api, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: members, mountPath: /etc/quorate/members, readOnly: true}
            - {name: keys, mountPath: /etc/quorate/keys, readOnly: true}
            {{- range $purpose, $tls := .Values.tls }}
            {{- if $tls.existingSecret }}
            - {name: tls-{{ $purpose }}, mountPath: /etc/quorate/tls-{{ $purpose }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- with $nodes.volumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: members, configMap: {name: {{ $name }}-members}}
        - name: keys
          projected:
            defaultMode: 288 # 0440
            sources:
              {{- range $keys }}
              {{- $key := include "quorate.key" (list $ .) | fromJson }}
              - secret:
                  name: {{ quote $key.name }}
                  items: [{key: {{ quote $key.key }}, path: {{ snakecase . }}}]
              {{- end }}
              {{- with $accepted.existingSecret }}
              - secret:
                  name: {{ quote . }}
                  items: [{key: {{ $accepted.key | default "cluster_secret" | quote }}, path: accepted_cluster_secret}]
              {{- end }}
        {{- range $purpose, $tls := .Values.tls }}
        {{- with $tls.existingSecret }}
        - {name: tls-{{ $purpose }}, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
        {{- end }}
        {{- with $nodes.volumes }}{{ toYaml . | nindent 8 }}{{ end }}
{{- end }}
