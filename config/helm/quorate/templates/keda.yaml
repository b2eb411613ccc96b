{{- range $pool, $values := include "quorate.pools" . | fromJson }}
{{- if $values.keda.enabled }}
{{- $name := printf "%s-worker-%s" (include "quorate.name" $) $pool }}
{{- $keda := $values.keda }}
{{- $key := $.Values.keys.viewerKey }}
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" $ | nindent 4 }}
spec:
  secretTargetRef:
    - {parameter: apiKey, name: {{ quote $key.existingSecret }}, key: {{ quote $key.key }}}
    {{- with $.Values.tls.api.existingSecret }}
    - {parameter: ca, name: {{ quote . }}, key: ca.crt}
    {{- end }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" $ | nindent 4 }}
spec:
  scaleTargetRef: {name: {{ $name }}}
  minReplicaCount: {{ int $keda.minReplicas }}
  maxReplicaCount: {{ int $keda.maxReplicas }}
  pollingInterval: 5
  cooldownPeriod: {{ int $keda.cooldownSeconds }}
  advanced:
    horizontalPodAutoscalerConfig:
      # KEDA's default name adds a prefix, which could exceed 63 characters.
      name: {{ $name }}
      behavior:
        # Scale up in one step. By default the number of pods only doubles every 15 s.
        scaleUp:
          stabilizationWindowSeconds: 0
          policies: [{type: Pods, value: {{ int $keda.maxReplicas }}, periodSeconds: 15}]
        scaleDown: {stabilizationWindowSeconds: {{ int $keda.cooldownSeconds }}}
  triggers:
    - type: metrics-api
      metadata:
        url: "{{ include "quorate.url" $ }}/v1/scaling?pool={{ $pool }}&target_seconds={{ int $keda.targetSeconds }}"
        valueLocation: items.0.wanted_workers
        targetValue: "1"
        authMode: apiKey
        method: header
        keyParamName: X-Quorate-Key
      authenticationRef: {name: {{ $name }}}
{{- end }}
{{- end }}
