{{- /*
The chart does not contain the groups' ConfigMaps. understudyctl creates them, so that no upgrade,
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
  {{- if eq . "client" }}
  # Deleting the account would invalidate the tokens of running clients, even after a reinstallation.
  annotations: {helm.sh/resource-policy: keep}
  {{- end }}
{{- end }}

{{- if not .Values.etcd.endpoints }}
{{- $pods := list }}
{{- range $shard := include "understudy.shards" . | fromJsonArray }}
{{- range until (int $.Values.replicas) }}{{ $pods = append $pods (print $shard.set "-" .) }}{{ end }}
{{- end }}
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
  # Outside the cluster, understudyctl reaches the replicas through kubectl port-forward.
  - apiGroups: [""]
    resources: [pods/portforward]
    resourceNames: {{ toJson $pods }}
    verbs: [get, create]
  - apiGroups: [""]
    resources: [pods]
    resourceNames: {{ toJson $pods }}
    verbs: [get]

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
  # A pod that this upgrade removes needs its Lease until it has handed over and left the group.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames:
      {{- range include "understudy.previousReplicas" (list $ .set) | max $.Values.replicas | int | until }}
      - {{ $shard.record }}.{{ $shard.set }}-{{ . }}
      {{- end }}
    verbs: [create, patch, delete]
{{- end }}
{{- end }}
