{{- $labels := include "understudy.labels" . | fromYaml | merge (deepCopy .Values.monitoring.labels) }}
{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "understudy.service" . | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "understudy.labels" . | nindent 6 }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [replica, mirror]}
  podMetricsEndpoints:
    - {port: monitoring, interval: 10s}
{{- end }}
{{- with .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "understudy.service" $ | quote }}
  labels: {{ toJson $labels }}
spec:
  groups: {{ (fromYaml .).groups | required "monitoring.rules must be the text of a Prometheus rule file" | toJson }}
{{- end }}
