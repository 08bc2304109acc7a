{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "understudy.service" . | quote }}
  labels: {{- include "understudy.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "understudy.replicaLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The release's replicas and Jobs.
    - ports: [{port: grpc}, {port: peers}]
      from:
        - podSelector:
            matchLabels: {{- include "understudy.labels" . | nindent 14 }}
    {{- /* A rule with an empty list would admit everyone. */}}
    {{- with .Values.networkPolicy.clients }}
    - ports: [{port: grpc}]
      from: {{ toJson . }}
    {{- end }}
    {{- with .Values.networkPolicy.monitoring }}
    - ports: [{port: monitoring}]
      from: {{ toJson . }}
    {{- end }}
{{- end }}
