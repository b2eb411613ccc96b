{{- /*
One settings file for each node. The files are outside the pod template, so that a change of the
node count does not restart the running nodes. A node reads `peers` and `join` at its first start.
*/ -}}
{{- $name := include "quorate.name" . -}}
{{- $count := int .Values.nodes.count -}}
{{- $initial := int (include "quorate.initialCount" .) -}}
{{- /* A release that has recorded this can hold payloads whose text must not become a secret. */ -}}
{{- $textReferences := get (include "quorate.recorded" . | fromJson) "textReferences" -}}
{{- $addresses := list -}}
{{- range until $count -}}
{{- $addresses = append $addresses (printf "%s-%d.%s:7001" $name . (include "quorate.domain" $)) -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    # It describes the data in the volumes, which also outlive the release.
    helm.sh/resource-policy: keep
data:
  count: {{ quote $count }}
  initialCount: {{ quote $initial }}
  {{- with $textReferences }}
  textReferences: {{ quote . }}
  {{- end }}
  {{- range $ordinal := until $count }}
  {{- $joins := or (ge $ordinal $initial) (has (toString $ordinal) (toStrings $.Values.nodes.rejoin)) }}
  {{ $name }}-{{ $ordinal }}.toml: |
    join = {{ $joins }}
    peers = {{ ternary $addresses (slice $addresses 0 $initial) $joins | toJson }}
    {{- if $textReferences }}
    text_references = false
    {{- end }}
  {{- end }}
