{{- if and .Values.flowControl.enabled (not .Values.etcd.endpoints) }}
{{- $name := printf "understudy.%s.%s" .Release.Namespace (include "understudy.service" .) }}
# The built-in level leader-election is not used, so that replicas cannot delay the control plane.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata:
  name: {{ $name }}
  labels: {{- include "understudy.labels" . | nindent 4 }}
spec:
  type: Limited
  limited:
    nominalConcurrencyShares: {{ .Values.flowControl.concurrencyShares }}
    limitResponse:
      type: Queue
      queuing: {queues: 64, handSize: 4, queueLengthLimit: 50}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: {{ $name }}
  labels: {{- include "understudy.labels" . | nindent 4 }}
spec:
  priorityLevelConfiguration:
    name: {{ $name }}
  matchingPrecedence: 1000 # before service-accounts, which has 9000
  distinguisherMethod:
    type: ByUser
  rules:
    - subjects:
        {{- range include "understudy.shards" . | fromJsonArray }}
        - kind: ServiceAccount
          serviceAccount: {name: {{ .set }}-replica, namespace: {{ quote $.Release.Namespace }}}
        {{- end }}
      resourceRules:
        - apiGroups: ["", coordination.k8s.io]
          resources: [configmaps, leases]
          verbs: ["*"]
          namespaces: [{{ quote .Release.Namespace }}]
{{- end }}
