{{- /*
The generated keys are an installation hook and not a resource of the release. Therefore no upgrade,
rollback or uninstallation touches them, even after an operator has added an encryption key.
*/ -}}
{{- $name := printf "%s-keys" (include "quorate.name" .) -}}
{{- $keys := .Values.keys -}}
{{- $isNeeded := not (and $keys.clusterSecret.existingSecret $keys.adminKey.existingSecret $keys.encryptionKey.existingSecret) -}}
{{- if and $isNeeded (not .Values.cell.home) (not (lookup "v1" "Secret" .Release.Namespace $name)) -}}
{{- if include "quorate.recorded" . | fromJson -}}
{{- fail (printf "The Secret %s is missing, and new keys would not fit the existing cluster. Restore the Secret, or name your own Secrets under `keys`. If you deleted the volumes and want a new cluster, uninstall the release and delete the ConfigMap %s-members." $name (include "quorate.name" .)) -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
    # The default policy would delete an existing Secret first.
    helm.sh/hook-delete-policy: hook-failed
data:
  cluster_secret: {{ randBytes 32 | sha256sum | b64enc | quote }}
  admin_key: {{ randBytes 32 | sha256sum | printf "qrt_0_%s" | b64enc | quote }}
  encryption_key: {{ randBytes 32 | sha256sum | b64enc | quote }}
{{- end }}
