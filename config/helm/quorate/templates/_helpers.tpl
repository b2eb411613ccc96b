{{- define "quorate.name" -}}
{{- $name := ternary .Release.Name (printf "%s-quorate" .Release.Name) (contains "quorate" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name -}}
{{- end -}}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "quorate.labels" -}}
{{ include "quorate.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "quorate.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{/* A node's host name is its pod's name followed by this domain. */}}
{{- define "quorate.domain" -}}
{{ include "quorate.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "quorate.apiHost" -}}
{{ include "quorate.name" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "quorate.scheme" -}}
{{ if .Values.tls.api.existingSecret }}https{{ else }}http{{ end }}
{{- end -}}

{{- define "quorate.url" -}}
{{ include "quorate.scheme" . }}://{{ include "quorate.apiHost" . }}:8000
{{- end -}}

{{/* The Secret and the field that hold a key, as JSON. Takes the root and a name under `keys`. */}}
{{- define "quorate.key" -}}
{{- $root := index . 0 -}}
{{- /* `helm upgrade --reuse-values` from an earlier chart has no defaults for a newer key. */ -}}
{{- $given := get $root.Values.keys (index . 1) | default dict -}}
{{- if $given.existingSecret -}}
{{- dict "name" $given.existingSecret "key" ($given.key | default (snakecase (index . 1))) | toJson -}}
{{- else -}}
{{- dict "name" (printf "%s-keys" ($root.Values.cell.home | default (include "quorate.name" $root))) "key" (snakecase (index . 1)) | toJson -}}
{{- end -}}
{{- end -}}

{{/* The enabled pools with the defaults filled in, as JSON. */}}
{{- define "quorate.pools" -}}
{{- $pools := dict -}}
{{- range $name, $overrides := .Values.pools -}}
{{- $pool := mergeOverwrite (deepCopy $.Values.workers) (deepCopy $overrides) -}}
{{- if $pool.enabled }}{{ $_ := set $pools $name $pool }}{{ end -}}
{{- end -}}
{{- toJson $pools -}}
{{- end -}}

{{/* What the installed release recorded, as JSON. It is empty without access to the cluster. */}}
{{- define "quorate.recorded" -}}
{{- (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-members" (include "quorate.name" .))).data | default dict | toJson -}}
{{- end -}}

{{/* Nodes with an ordinal below this number found the cluster. All other nodes join it. */}}
{{- define "quorate.initialCount" -}}
{{- $recorded := include "quorate.recorded" . | fromJson -}}
{{- min .Values.nodes.count ($recorded.initialCount | default .Values.nodes.initialCount | default .Values.nodes.count) -}}
{{- end -}}

{{/* What all nodes must agree on in order to talk to each other. */}}
{{- define "quorate.transport" -}}
API TLS {{ if .Values.tls.api.existingSecret }}on{{ else }}off{{ end }}, Raft TLS {{ if .Values.tls.raft.existingSecret }}on{{ else }}off{{ end }}
{{- if .Values.nodes.maintenance }}, maintenance on{{ end }}
{{- end -}}

{{/* The fields that the pods of nodes and workers share. Takes the root and `nodes` or a pool. */}}
{{- define "quorate.pod" -}}
{{- $root := index . 0 -}}
{{- $values := index . 1 -}}
{{- /* Service links would add variables that begin with QUORATE_, as the settings do. */ -}}
enableServiceLinks: false
automountServiceAccountToken: {{ not (empty $values.serviceAccountName) }}
{{- range $field := list "serviceAccountName" "priorityClassName" "nodeSelector" "affinity" "tolerations" }}
{{- with get $values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- with $values.podSecurityContext }}
securityContext: {{ toJson . }}
{{- end }}
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* The fields that their containers share. Takes the same arguments. */}}
{{- define "quorate.container" -}}
{{- $values := index . 1 -}}
imagePullPolicy: {{ (index . 0).Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- range $field := list "resources" "securityContext" "envFrom" }}
{{- with get $values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Takes a pool. The result is empty if something other than Helm scales the pool. */}}
{{- define "quorate.setsReplicas" -}}
{{- if not (or .keda.enabled (eq (toString .replicas) "external")) }}true{{ end -}}
{{- end -}}
