{{- define "understudy.service" -}}
{{ .Values.service | default .Release.Name }}
{{- end }}

{{- define "understudy.labels" -}}
app.kubernetes.io/name: {{ include "understudy.service" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "understudy.replicaLabels" -}}
{{ include "understudy.labels" . }}
app.kubernetes.io/component: replica
{{- end }}

{{/*
A JSON list of strings. Helm reads a number as a float, and would print 10000000 as 1e+07.
*/}}
{{- define "understudy.args" -}}
{{- $all := list }}
{{- range . }}{{ $all = append $all (kindIs "float64" . | ternary (toJson .) (toString .)) }}{{ end }}
{{- toJson $all }}
{{- end }}

{{/*
The size in a StatefulSet's volume template, which cannot change once that exists. The argument is a
list of the root context and the StatefulSet's name.
*/}}
{{- define "understudy.journalSize" -}}
{{- $size := (first .).Values.journal.size }}
{{- $set := lookup "apps/v1" "StatefulSet" (first .).Release.Namespace (last .) }}
{{- range dig "spec" "volumeClaimTemplates" list $set }}{{ $size = .spec.resources.requests.storage }}{{ end }}
{{- $size }}
{{- end }}

{{/*
The number of pods that a StatefulSet has before this upgrade, or 0 if that is unknown. The argument
is that of understudy.journalSize.
*/}}
{{- define "understudy.previousReplicas" -}}
{{ lookup "apps/v1" "StatefulSet" (first .).Release.Namespace (last .) | dig "spec" "replicas" 0 }}
{{- end }}

{{/*
A JSON list with an entry per shard: its name, its group, its StatefulSet, and its group's ConfigMap.
*/}}
{{- define "understudy.shards" -}}
{{- $service := include "understudy.service" . }}
{{- $all := list }}
{{- $seen := dict }}
{{- range .Values.shards }}
  {{- $parts := compact (list $service .) }}
  {{- $set := join "-" $parts }}
  {{- if hasKey $seen $set }}{{ fail (printf "shard %q is listed twice" .) }}{{ end }}
  {{- $_ := set $seen $set true }}
  {{- /* The pods get a label of 63 characters at most: this name and a hash. */}}
  {{- if gt (len $set) 52 }}{{ fail (printf "the name %q is longer than 52 characters" $set) }}{{ end }}
  {{- $group := join "." $parts }}
  {{- $all = append $all (dict "name" . "group" $group "set" $set "record" (print "understudy-" $group)) }}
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

{{/* The argument is a list of the root context and the name of the TLS Secret, which may be empty. */}}
{{- define "understudy.volumes" -}}
# Snapshots in transit are buffered here.
- {name: tmp, emptyDir: {}}
{{- with last . }}
- name: tls
  secret:
    secretName: {{ quote . }}
{{- end }}
{{- with (first .).Values.etcd.secretName }}
- name: etcd-tls
  secret:
    secretName: {{ quote . }}
{{- end }}
{{- end }}

{{/* The argument is that of understudy.volumes. */}}
{{- define "understudy.volumeMounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if last . }}
- {name: tls, mountPath: /etc/understudy/tls, readOnly: true}
{{- end }}
{{- if (first .).Values.etcd.secretName }}
- {name: etcd-tls, mountPath: /etc/understudy/etcd-tls, readOnly: true}
{{- end }}
{{- end }}

{{/*
A RoleBinding, and the start of its Role. The keys are name, namespace and labels, and optionally
annotations and further subjects.
*/}}
{{- define "understudy.role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ pick . "name" "labels" "annotations" | toJson }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .name }}}
subjects:
  - {kind: ServiceAccount, name: {{ .name }}, namespace: {{ quote .namespace }}}
  {{- range .subjects }}
  - {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ pick . "name" "labels" "annotations" | toJson }}
{{- end }}

{{/*
The spec of a Job that runs understudyctl. The keys are root and args, and optionally backups, which
mounts their volume, and account, which replaces the operator's account and certificate.
*/}}
{{- define "understudy.job" -}}
{{- $values := .root.Values }}
{{- $service := include "understudy.service" .root }}
{{- $secret := empty .account | ternary ($values.job.secretName | default (print $service "-operator-tls")) "" -}}
# The first attempts may fail while pods start or stop.
backoffLimit: 10
template:
  metadata:
    labels:
      {{- include "understudy.labels" .root | nindent 6 }}
      app.kubernetes.io/component: operator
  spec:
    restartPolicy: Never
    serviceAccountName: {{ .account | default (print $service "-operator") }}
    {{- include "understudy.podSecurity" .root | nindent 4 }}
    containers:
      - name: understudyctl
        image: {{ $values.job.image | default $values.image | quote }}
        command: [/understudyctl]
        args: {{ include "understudy.args" .args }}
        env:
          {{- with $values.etcd.endpoints }}
          - {name: UNDERSTUDY_ETCD, value: {{ join "," . | quote }}}
          {{- else }}
          - {name: UNDERSTUDY_KUBERNETES, value: {{ quote .root.Release.Namespace }}}
          {{- end }}
          {{- if $values.etcd.secretName }}
          - {name: UNDERSTUDY_ETCD_TLS, value: /etc/understudy/etcd-tls}
          {{- end }}
          {{- if $secret }}
          - {name: UNDERSTUDY_TLS, value: /etc/understudy/tls}
          {{- end }}
        resources:
          requests: {cpu: 100m, memory: 128Mi}
        {{- include "understudy.containerSecurity" .root | nindent 8 }}
        volumeMounts:
          {{- include "understudy.volumeMounts" (list .root $secret) | nindent 10 }}
          {{- if .backups }}
          - {name: backups, mountPath: /backups}
          {{- end }}
    volumes:
      {{- include "understudy.volumes" (list .root $secret) | nindent 6 }}
      {{- if .backups }}
      - name: backups
        persistentVolumeClaim:
          claimName: {{ required "set backup.claimName to a PersistentVolumeClaim" $values.backup.claimName | quote }}
      {{- end }}
{{- end }}
