{{- range $pool, $values := include "quorate.pools" . | fromJson }}
{{- $name := printf "%s-worker-%s" (include "quorate.name" $) $pool }}
{{- $selector := printf "%s\napp.kubernetes.io/component: worker\nquorate/pool: %q" (include "quorate.selector" $) $pool }}
{{- $key := include "quorate.key" (list $ "workerKey") | fromJson }}
{{- with $values.key.existingSecret }}{{ $key = dict "name" . "key" $values.key.key }}{{ end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" $ | nindent 4 }}
spec:
  {{- if include "quorate.setsReplicas" $values }}
  replicas: {{ int $values.replicas }}
  {{- end }}
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $selector | nindent 8 }}
        {{- with $values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with $values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "quorate.pod" (list $ $values) | nindent 6 }}
      # After the grace period, a worker needs a few seconds to hand back unfinished jobs.
      terminationGracePeriodSeconds: {{ add $values.graceSeconds 5 }}
      containers:
        - name: worker
          image: {{ $values.image | default (include "quorate.image" $) | quote }}
          {{- include "quorate.container" (list $ $values) | nindent 10 }}
          command: [quorate]
          args:
            - worker
            {{- with $values.app }}
            - {{ quote . }}
            {{- end }}
            - --label=pool={{ $pool }}
            - --grace-seconds={{ int $values.graceSeconds }}
            - --metrics=0.0.0.0:9464
            {{- with $values.queues }}
            - {{ printf "--queues=%s" (join "," .) | quote }}
            {{- end }}
            {{- range $values.args }}
            - {{ ternary . (toJson .) (kindIs "string" .) | quote }}
            {{- end }}
          env:
            - {name: QUORATE_WORKER_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: QUORATE_NODES, value: {{ include "quorate.url" $ | quote }}}
            - {name: QUORATE_KEY_FILE, value: /etc/quorate/key}
            {{- with $values.release }}
            - {name: QUORATE_RELEASE, value: {{ quote . }}}
            {{- end }}
            {{- with $.Values.cell.name }}
            - {name: QUORATE_CELL, value: {{ quote . }}}
            {{- end }}
            {{- if $.Values.tls.api.existingSecret }}
            - {name: QUORATE_TLS_CA, value: /etc/quorate/ca.crt}
            {{- end }}
            {{- if ($values.clientCertificate).existingSecret }}
            - {name: QUORATE_TLS_CERT, value: /etc/quorate/client.crt}
            - {name: QUORATE_TLS_KEY, value: /etc/quorate/client.key}
            {{- end }}
            {{- with $values.env }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: metrics, containerPort: 9464}
          # A release whose application cannot be imported never opens the port, and the rollout stops.
          readinessProbe: {tcpSocket: {port: metrics}, periodSeconds: 5}
          volumeMounts:
            - {name: quorate, mountPath: /etc/quorate, readOnly: true}
            {{- with $values.volumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: quorate
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret:
                  name: {{ quote $key.name }}
                  items: [{key: {{ quote $key.key }}, path: key}]
              {{- with $.Values.tls.api.existingSecret }}
              - secret:
                  name: {{ quote . }}
                  items: [{key: ca.crt, path: ca.crt}]
              {{- end }}
              {{- with ($values.clientCertificate).existingSecret }}
              - secret:
                  name: {{ quote . }}
                  items: [{key: tls.crt, path: client.crt}, {key: tls.key, path: client.key}]
              {{- end }}
        {{- with $values.volumes }}{{ toYaml . | nindent 8 }}{{ end }}
{{- if $values.disruptionBudget }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
{{- end }}
{{- end }}
