{{/* Rules that values.schema.json cannot express. A failure stops Helm before it changes anything. */}}
{{- define "quorate.checkValues" -}}
{{- $name := include "quorate.name" . -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,39}$" $name) -}}
{{- fail (printf "The name %q cannot be the prefix of host names. Use a release name or fullnameOverride that starts with a letter, has no dots and gives at most 40 characters." $name) -}}
{{- end -}}

{{- if ne (empty .Values.cell.name) (empty .Values.cell.home) -}}
{{- fail "cell.name and cell.home belong together. Set both, or neither." -}}
{{- end -}}

{{- $managed := dict "data" "nodes.storage" "peers" "nodes.count" "join" "nodes.rejoin" "access_key_file" "keys.adminKey" "worker_key_file" "keys.workerKey" -}}
{{- range list "listen" "http" "advertise" "advertise_http" "name" "config" }}{{ $_ := set $managed . "service or fullnameOverride" }}{{ end -}}
{{- range list "" "_file" -}}
{{- $_ := set $managed (print "cluster_secret" .) "keys.clusterSecret" -}}
{{- $_ := set $managed (print "accepted_cluster_secret" .) "keys.acceptedClusterSecret" -}}
{{- $_ := set $managed (print "encryption_key" .) "keys.encryptionKey" -}}
{{- end -}}
{{- range list "ca" "cert" "key" -}}
{{- $_ := set $managed (print "http_tls_" .) "tls.api" -}}
{{- $_ := set $managed (print "raft_tls_" .) "tls.raft" -}}
{{- end -}}
{{- range $setting, $_ := .Values.nodes.settings -}}
{{- if hasKey $managed $setting -}}
{{- fail (printf "nodes.settings.%s is set by the chart. Remove it and use %s instead." $setting (get $managed $setting)) -}}
{{- end -}}
{{- end -}}

{{- range .Values.nodes.rejoin -}}
{{- if ge (int .) (int $.Values.nodes.count) -}}
{{- fail (printf "nodes.rejoin names node %d, which does not exist. Use ordinals from 0 to %d." (int .) (sub $.Values.nodes.count 1)) -}}
{{- end -}}
{{- end -}}
{{- if ge (len (uniq .Values.nodes.rejoin)) (int .Values.nodes.count) -}}
{{- fail "nodes.rejoin names every node, so there is no cluster left to join. Restore a backup instead." -}}
{{- end -}}

{{- $needsViewer := ternary "serviceMonitor" "" .Values.serviceMonitor.enabled -}}
{{- range $pool, $values := include "quorate.pools" . | fromJson -}}
{{- if $values.keda.enabled -}}
{{- $needsViewer = "keda" -}}
{{- if gt (int $values.keda.minReplicas) (int $values.keda.maxReplicas) -}}
{{- fail (printf "In the pool %s, keda.minReplicas is greater than keda.maxReplicas. Lower the first or raise the second." $pool) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and $needsViewer (not .Values.keys.viewerKey.existingSecret) -}}
{{- fail (printf "%s needs a key to read from the API. Create one with `quorate access create monitoring --role viewer`, store it in a Secret, and set keys.viewerKey.existingSecret." $needsViewer) -}}
{{- end -}}

{{- if and .Values.cell.name (eq $needsViewer "keda") -}}
{{- $viewer := .Values.keys.viewerKey -}}
{{- $key := lookup "v1" "Secret" .Release.Namespace $viewer.existingSecret | dig "data" $viewer.key "" | b64dec | trim -}}
{{- if and $key (not (hasSuffix (print "@" .Values.cell.name) $key)) -}}
{{- fail (printf "The key in the Secret %s does not end with @%s, so KEDA could scale this cell's workers by the backlog of home. Store the key with that suffix in a Secret for this cell, and set keys.viewerKey.existingSecret." $viewer.existingSecret .Values.cell.name) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Changes that a rolling update cannot make. These checks need access to the cluster. */}}
{{- define "quorate.checkChanges" -}}
{{- $name := include "quorate.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $recorded := include "quorate.recorded" . | fromJson -}}
{{- $count := int .Values.nodes.count -}}
{{- $before := int ($recorded.count | default $count) -}}
{{- if and (ne $before $count) (ne (int .Values.nodes.confirmCount) $count) -}}
{{- $lines := list (printf "nodes.count would change from %d to %d, but Helm cannot change the Raft membership. Nothing was changed. Follow these steps:" $before $count) -}}
{{- $upgrade := printf "Repeat this command with --set nodes.confirmCount=%d and no other change." $count -}}
{{- $commands := list -}}
{{- range untilStep (int (min $before $count)) (int (max $before $count)) 1 -}}
{{- $commands = append $commands (printf "     kubectl -n %s exec %s-0 -- quorate cluster %s %s-%d.%s:7001" $namespace $name (ternary "add" "remove" (gt $count $before)) $name . (include "quorate.domain" $)) -}}
{{- end -}}
{{- if gt $count $before -}}
{{- $lines = concat $lines (list "1. If you use TLS, make sure that the certificates name the new nodes." (print "2. " $upgrade " Leave out --wait: a new node is not ready until it is a member.") "3. Add the new nodes:") $commands -}}
{{- else -}}
{{- $lines = concat $lines (list "1. Remove the nodes that will stop:") $commands (list (print "2. " $upgrade) "3. Delete the volume claims of the removed nodes. Their data cannot be used again.") -}}
{{- end -}}
{{- $lines = append $lines (printf "If you deleted the volumes and want a new cluster, delete the ConfigMap %s-members instead." $name) -}}
{{- fail (join "\n" $lines) -}}
{{- end -}}

{{- /* Helm 4 applies on the server, which refuses to change a field that somebody else has set. */ -}}
{{- range $pool, $values := include "quorate.pools" . | fromJson -}}
{{- $deployment := printf "%s-worker-%s" $name $pool -}}
{{- with and (include "quorate.setsReplicas" $values) (lookup "apps/v1" "Deployment" $namespace $deployment) -}}
{{- $isApplied := false -}}
{{- $isScaled := false -}}
{{- range dig "metadata" "managedFields" list . -}}
{{- if eq .manager "helm" -}}
{{- $isApplied = or $isApplied (eq .operation "Apply") -}}
{{- else if hasKey (dig "fieldsV1" "f:spec" dict .) "f:replicas" -}}
{{- $isScaled = true -}}
{{- end -}}
{{- end -}}
{{- if and $isApplied $isScaled (ne (int .spec.replicas) (int $values.replicas)) -}}
{{- fail (printf "The pool %s was scaled to %d workers outside Helm, so Helm cannot set it to %d. Nothing was changed. Set pools.%s.replicas=external, or run `kubectl -n %s scale deployment %s --replicas=%d` first." $pool (int .spec.replicas) (int $values.replicas) $pool $namespace $deployment (int $values.replicas)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- with lookup "apps/v1" "StatefulSet" $namespace $name -}}
{{- $was := dig "metadata" "annotations" "quorate/transport" "" . -}}
{{- $wanted := include "quorate.transport" $ -}}
{{- if and $was (ne $was $wanted) -}}
{{- fail (printf "The nodes run with %q and cannot talk to nodes with %q, so a rolling update is impossible. Nothing was changed. Stop all nodes with `kubectl -n %s delete statefulset %s --cascade=foreground`, which keeps their volumes, and repeat this command." $was $wanted $namespace $name) -}}
{{- end -}}
{{- $storage := dig "metadata" "annotations" "quorate/storage" "" . -}}
{{- if and $storage (ne $storage (toJson $.Values.nodes.storage)) -}}
{{- fail (printf "nodes.storage differs from the installed %s, and Kubernetes cannot change the volumes of a StatefulSet. Nothing was changed. To enlarge them, edit each volume claim, run `kubectl -n %s delete statefulset %s --cascade=orphan`, which keeps the pods running, and repeat this command." $storage $namespace $name) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/*
With podManagementPolicy Parallel, a rolling update restarts a ready pod even while another pod is
not ready. Takes the root and the checksum of the new pod template.
*/}}
{{- define "quorate.checkReady" -}}
{{- $root := index . 0 -}}
{{- $checksum := index . 1 -}}
{{- with lookup "apps/v1" "StatefulSet" $root.Release.Namespace (include "quorate.name" $root) -}}
{{- $ready := int (dig "status" "readyReplicas" 0 .) -}}
{{- $count := int .spec.replicas -}}
{{- $restarts := ne $checksum (dig "metadata" "annotations" "quorate/pod-checksum" "" .) -}}
{{- if and $restarts (gt $ready 0) (lt $ready $count) (ne (int $root.Values.nodes.confirmRestart) $root.Release.Revision) -}}
{{- fail (printf "Only %d of %d nodes are ready, and this upgrade restarts nodes, so the cluster could lose its quorum. Nothing was changed. Wait until all nodes are ready, or undo a failed upgrade with `helm rollback`. If this upgrade is the repair, repeat it with --set nodes.confirmRestart=%d and then delete the pods that are not ready." $ready $count $root.Release.Revision) -}}
{{- end -}}
{{- end -}}
{{- end -}}
