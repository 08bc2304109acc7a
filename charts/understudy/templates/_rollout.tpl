{{/*
Fails if this upgrade would stop a ready pod of a shard while another one is unready. Kubernetes
stops the pods from the highest ordinal down, and does not look at the lower ones. With pod 0
unready, it would stop pod 2, and the one pod that is left could not write.

The keys are root, checksum, and those of an entry of understudy.shards. Under helm template, lookup
returns nothing, so nothing is checked.
*/}}
{{- define "understudy.checkRollout" -}}
{{- $namespace := .root.Release.Namespace }}
{{- $set := .set }}
{{- $live := lookup "apps/v1" "StatefulSet" $namespace $set }}
{{- $before := dig "spec" "replicas" 0 $live | int }}
{{- $after := int .root.Values.replicas }}
{{- $replacesPods := ne .checksum (dig "metadata" "annotations" "understudy-rollout" "" $live) }}

{{- $ready := 0 }}
{{- $unready := "" }}
{{- $stopped := "" }}
{{- range until $before }}
  {{- $name := print $set "-" . }}
  {{- $isRemoved := ge . $after }}
  {{- if include "understudy.isReady" (lookup "v1" "Pod" $namespace $name) }}
    {{- $ready = add1 $ready }}
    {{- if and $unready (or $replacesPods $isRemoved) }}{{ $stopped = $name }}{{ end }}
  {{- else if not $isRemoved }}
    {{- $unready = $unready | default $name }}
  {{- end }}
{{- end }}

{{- /* A group that cannot write has nothing to lose, and the upgrade may be its repair. */}}
{{- if and $stopped (ge $ready (include "understudy.minReady" (merge (dict "live" $live) .) | int)) }}
  {{- fail (print $unready " is not ready, and this upgrade would also stop " $stopped "; repair " $unready " first, "
    "or add --set updateStrategy=OnDelete and replace the pods yourself, as in docs/runbooks/rollout.md") }}
{{- end }}
{{- end }}

{{/* Is not empty if a pod exists, is ready, and is not stopping. */}}
{{- define "understudy.isReady" -}}
{{- if not (dig "metadata" "deletionTimestamp" "" .) }}
{{- range dig "status" "conditions" list . }}
{{- if and (eq .type "Ready") (eq .status "True") }}true{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The number of ready pods from which a shard has something to lose. With journals, that is the
minimum of in-sync replicas that a write needs. The group's record has it, unless the record is in
another etcd; then the default applies. Without journals, one ready pod may have the only copy of
the state. The keys are those of understudy.checkRollout, and live, which is the StatefulSet.
*/}}
{{- define "understudy.minReady" -}}
{{- if .live.spec.volumeClaimTemplates }}
{{- $record := lookup "v1" "ConfigMap" .root.Release.Namespace .record | dig "data" "record" "{}" | fromJson }}
{{- dig "group" "minInSync" (ge (int .live.spec.replicas) 3 | ternary 2 1) $record }}
{{- else }}
{{- 1 }}
{{- end }}
{{- end }}
