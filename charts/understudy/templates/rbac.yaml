{{- /*
The chart does not contain the groups' ConfigMaps. The replicas create them, so that no upgrade,
rollback or uninstall can reset a group's record.
*/}}
{{- $service := include "understudy.service" . }}
{{- $namespace := .Release.Namespace }}
{{- $labels := include "understudy.labels" . | fromYaml }}
{{- $records := include "understudy.records" . | fromJsonArray }}
{{- range list "client" "operator" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $service }}-{{ . }}
  labels: {{ toJson $labels }}
{{- end }}

{{- define "understudy.role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .name }}
  labels: {{ toJson .labels }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .name }}}
subjects:
  - {kind: ServiceAccount, name: {{ .name }}, namespace: {{ quote .namespace }}}
  {{- range .subjects }}
  - {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .name }}
  labels: {{ toJson .labels }}
{{- end }}

{{- if not .Values.etcd.endpoints }}
{{- $common := dict "namespace" $namespace "labels" $labels }}

{{- include "understudy.role" (merge (dict "name" (print $service "-client") "subjects" .Values.clients) $common) }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: {{ toJson $records }}
    verbs: [get, watch]

{{- include "understudy.role" (merge (dict "name" (print $service "-operator") "subjects" .Values.operators) $common) }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: {{ toJson $records }}
    verbs: [get, watch, create, patch, update]
  # For understudyctl groups and ui. RBAC cannot limit a list to a label.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [list]
  # understudyctl snapshot restore registers under this name.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames:
      {{- range $records }}
      - {{ . }}.snapshot-restore
      {{- end }}
    verbs: [get, create, patch, delete]

{{- range $shard := include "understudy.shards" . | fromJsonArray }}
{{- include "understudy.role" (merge (dict "name" (print .set "-replica")) $common) }}
rules:
  # A replica reads the other shards' records to forward calls, but writes only its own.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: {{ toJson $records }}
    verbs: [get, watch]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ .record }}]
    verbs: [create, patch, update]
  # To expire a registration, it must also read the Lease of a pod that a scale-down removed.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames:
      {{- range until (int $.Values.replicas) }}
      - {{ $shard.record }}.{{ $shard.set }}-{{ . }}
      {{- end }}
    verbs: [create, patch, delete]
{{- end }}
{{- end }}
