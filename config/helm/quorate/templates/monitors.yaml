{{- if .Values.serviceMonitor.enabled }}
{{- $monitor := .Values.serviceMonitor }}
{{- $key := .Values.keys.viewerKey }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "quorate.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
    {{- with $monitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
  endpoints:
    - port: api
      interval: {{ $monitor.interval }}
      scheme: {{ include "quorate.scheme" . }}
      authorization:
        credentials: {name: {{ quote $key.existingSecret }}, key: {{ quote $key.key }}}
      {{- with .Values.tls.api.existingSecret }}
      tlsConfig:
        serverName: {{ include "quorate.apiHost" $ }}
        ca: {secret: {name: {{ quote . }}, key: ca.crt}}
      {{- end }}
      # The alerts in config/prometheus expect this job name.
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate}
        {{- with .Values.cell.name }}
        - {action: replace, targetLabel: cell, replacement: {{ quote . }}}
        {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "quorate.name" . }}-workers
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
    {{- with $monitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
      app.kubernetes.io/component: worker
  podMetricsEndpoints:
    - port: metrics
      interval: {{ $monitor.interval }}
      relabelings: [{action: replace, targetLabel: job, replacement: quorate-workers}]
{{- end }}
