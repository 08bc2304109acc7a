{{- $service := include "understudy.service" . }}
{{- $labels := include "understudy.labels" . | fromYaml }}
{{- $shards := include "understudy.shards" . | fromJsonArray }}

{{- /*
A journal from an earlier installation shows that a group is not new, even without a record. Under
helm template, and so under Argo CD, lookup returns nothing, not even an empty list. No group is then
known to be new.
*/}}
{{- $args := list "create" }}
{{- if and .Values.createGroups .Release.IsInstall }}
{{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" }}
{{- $claims := .items }}
{{- range $shard := $shards }}
{{- $isNew := true }}
{{- range $claims }}
{{- if regexMatch (printf "^journal-%s-[0-9]+$" $shard.set) .metadata.name }}{{ $isNew = false }}{{ end }}
{{- end }}
{{- if $isNew }}{{ $args = append $args $shard.group }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{- if rest $args }}
{{- /*
A pre-install hook runs neither at an upgrade nor at a rollback, and helm install --wait does not
delay it. It precedes the release's service accounts, so it has one of its own.
*/}}
{{- $name := print $service "-create" }}
{{- $hook := dict "helm.sh/hook" "pre-install" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ dict "name" $name "labels" $labels "annotations" $hook | toJson }}
{{- if not .Values.etcd.endpoints }}
{{- include "understudy.role" (dict "name" $name "namespace" .Release.Namespace "labels" $labels "annotations" $hook) }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: {{ include "understudy.records" . }}
    verbs: [get, create, patch, update]
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
  annotations: {{ merge (dict "helm.sh/hook-weight" "1") $hook | toJson }}
spec: {{- include "understudy.job" (dict "root" . "args" $args "account" $name) | nindent 2 }}
{{- end }}

{{- with .Values.job.args }}
---
# A Job cannot be changed, so each revision has its own. Helm deletes that of the previous revision.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $service }}-ctl-{{ $.Release.Revision }}
  labels: {{ merge (dict "understudy-job" "ctl") $labels | toJson }}
spec: {{- include "understudy.job" (dict "root" $ "args" . "backups" $.Values.job.mountBackups) | nindent 2 }}
{{- end }}

{{- /* A group reports a stopped replica as missing, so tell it which pods this upgrade removes. */}}
{{- range $shard := $shards }}
{{- $before := include "understudy.previousReplicas" (list $ .set) | int }}
{{- range untilStep (int $.Values.replicas) $before 1 }}
{{- $pod := print $shard.set "-" . }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ trunc 46 $service }}-forget-{{ print $pod "/" $.Release.Revision | sha256sum | trunc 8 }}
  labels: {{ toJson $labels }}
spec: {{- include "understudy.job" (dict "root" $ "args" (list "forget" $shard.group $pod)) | nindent 2 }}
{{- end }}
{{- end }}

{{- with .Values.backup.schedule }}
{{- $args := list "backup" $service "/backups" "--keep" $.Values.backup.keep }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ trunc 45 $service }}-backup
  labels: {{ toJson $labels }}
spec:
  schedule: {{ quote . }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A pod that cannot start would otherwise block all later backups without failing.
      activeDeadlineSeconds: 7200
      {{- include "understudy.job" (dict "root" $ "args" $args "backups" true) | nindent 6 }}
{{- end }}
