{{- define "understudy.service" -}}
{{ .Values.service | default .Release.Name }}
{{- end }}

{{- define "understudy.labels" -}}
app.kubernetes.io/name: {{ include "understudy.service" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/*
A JSON list with an entry per shard: its values, its StatefulSet, and its group's ConfigMap.
*/}}
{{- define "understudy.shards" -}}
{{- $service := include "understudy.service" . }}
{{- $all := list }}
{{- $seen := dict }}
{{- range .Values.shards }}
  {{- $parts := compact (list $service .name) }}
  {{- $set := join "-" $parts }}
  {{- if hasKey $seen $set }}{{ fail (printf "shard %q is listed twice" .name) }}{{ end }}
  {{- $_ := set $seen $set true }}
  {{- /* The pods get a label of 63 characters at most: this name and a hash. */}}
  {{- if gt (len $set) 52 }}{{ fail (printf "the name %q is longer than 52 characters" $set) }}{{ end }}
  {{- $record := print "understudy-" (join "." $parts) }}
  {{- $all = append $all (dict "name" .name "bootstrap" .bootstrap "set" $set "record" $record) }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/*
A JSON list of the service's ConfigMaps. That of the service's own name holds the shard map.
*/}}
{{- define "understudy.records" -}}
{{- $all := list (print "understudy-" (include "understudy.service" .)) }}
{{- range include "understudy.shards" . | fromJsonArray }}{{ $all = append $all .record }}{{ end }}
{{- toJson (uniq $all) }}
{{- end }}

{{- define "understudy.podSecurity" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
automountServiceAccountToken: {{ empty .Values.etcd.endpoints }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "understudy.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* The argument is a list of the root context and the name of the TLS Secret. */}}
{{- define "understudy.volumes" -}}
- name: tls
  secret:
    secretName: {{ last . | quote }}
{{- with (first .).Values.etcd.secretName }}
- name: etcd-tls
  secret:
    secretName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "understudy.volumeMounts" -}}
- {name: tls, mountPath: /etc/understudy/tls, readOnly: true}
{{- if .Values.etcd.secretName }}
- {name: etcd-tls, mountPath: /etc/understudy/etcd-tls, readOnly: true}
{{- end }}
{{- end }}
