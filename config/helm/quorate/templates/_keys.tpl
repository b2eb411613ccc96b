{{/*
Refuses a release whose Secret NAME-keys lacks an entry that the pods mount. The chart never writes
that Secret, so no upgrade, rollback or uninstallation touches it. Secrets named under `keys` are
not checked, because an operator such as External Secrets may create them during the installation.
*/}}
{{- define "quorate.checkKeys" -}}
{{- $namespace := .Release.Namespace -}}
{{- $owner := .Values.cell.home | default (include "quorate.name" .) -}}
{{- $name := printf "%s-keys" $owner -}}
{{- $secret := lookup "v1" "Secret" $namespace $name -}}
{{- $files := dict "clusterSecret" "cluster_secret" "adminKey" "admin.key" "workerKey" "worker.key" "encryptionKey" "encryption.key" -}}
{{- $missing := list -}}
{{- $sources := list -}}
{{- range $key, $file := $files -}}
{{- $isOwn := dig $key "existingSecret" "" $.Values.keys -}}
{{- if not (or $isOwn (dig "data" (snakecase $key) "" $secret)) -}}
{{- $missing = append $missing (snakecase $key) -}}
{{- $sources = append $sources (printf "--from-file=%s=keys/%s" (snakecase $key) $file) -}}
{{- end -}}
{{- end -}}

{{- /* A cluster answers with a list even if it has no Secret. Without a cluster, there is no list. */ -}}
{{- if and $missing (lookup "v1" "Secret" $namespace "") -}}
{{- $kubectl := printf "kubectl -n %s" $namespace -}}
{{- $problem := printf "The Secret %s does not exist." $name -}}
{{- $store := printf "  %s create secret generic %s %s" $kubectl $name (join " " $sources) -}}
{{- if $secret -}}
{{- $problem = printf "The Secret %s lacks %s." $name (join ", " $missing) -}}
{{- $store = printf "%s --dry-run=client -o yaml | %s patch secret %s --patch-file /dev/stdin" $store $kubectl $name -}}
{{- end -}}
{{- $lacksOnlyWorkerKey := eq (join "," $missing) "worker_key" -}}
{{- $lines := list (print $problem " Nothing was changed.") -}}
{{- $run := "Run these commands, and then repeat yours:" -}}
{{- if and $lacksOnlyWorkerKey (lookup "apps/v1" "StatefulSet" $namespace $owner) -}}
{{- /* A key that the running nodes have issued is valid before any of them restarts. */ -}}
{{- $create := printf "  (umask 077; mkdir -p keys; %s exec %s-0 -- quorate access create workers --role worker --no-json > keys/worker.key)" $kubectl $owner -}}
{{- $lines = concat $lines (list $run $create $store) -}}
{{- else if and (not $lacksOnlyWorkerKey) (lookup "v1" "ConfigMap" $namespace (printf "%s-members" $owner)) -}}
{{- $restore := "New keys would not fit the existing cluster. Put your copies into the folder `keys`, run this command, and then repeat yours:" -}}
{{- $anew := printf "If you deleted the volumes and want a new cluster, uninstall the release and delete the ConfigMap %s-members." $owner -}}
{{- $lines = concat $lines (list $restore $store $anew) -}}
{{- else -}}
{{- if not $secret -}}
{{- $run = printf "Create the namespace %s if it is missing. %s" $namespace $run -}}
{{- end -}}
{{- $lines = concat $lines (list $run "  quorate cluster keygen keys" $store) -}}
{{- end -}}
{{- fail (join "\n" $lines) -}}
{{- end -}}
{{- end -}}
