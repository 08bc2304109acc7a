{{- if .Values.job.args }}
{{- $service := include "understudy.service" . }}
# A Job cannot be changed, so each revision has its own. Helm deletes that of the previous revision.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $service }}-ctl-{{ .Release.Revision }}
  labels: {{- include "understudy.labels" . | nindent 4 }}
spec:
  # The first attempts may fail while the pods of a new shard start.
  backoffLimit: 10
  template:
    metadata:
      labels:
        {{- include "understudy.labels" . | nindent 8 }}
        app.kubernetes.io/component: operator
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $service }}-operator
      {{- include "understudy.podSecurity" . | nindent 6 }}
      containers:
        - name: understudyctl
          image: {{ .Values.job.image | default .Values.image | quote }}
          command: [/understudyctl]
          args: {{ toStrings .Values.job.args | toJson }}
          env:
            {{- with .Values.etcd.endpoints }}
            - {name: UNDERSTUDYCTL_ETCD, value: {{ join "," . | quote }}}
            {{- else }}
            - {name: UNDERSTUDYCTL_KUBERNETES, value: {{ quote .Release.Namespace }}}
            {{- end }}
            {{- if .Values.etcd.secretName }}
            - {name: UNDERSTUDYCTL_ETCD_CA, value: /etc/understudy/etcd-tls/ca.crt}
            - {name: UNDERSTUDYCTL_ETCD_CERT, value: /etc/understudy/etcd-tls/tls.crt}
            - {name: UNDERSTUDYCTL_ETCD_KEY, value: /etc/understudy/etcd-tls/tls.key}
            {{- end }}
            - {name: UNDERSTUDYCTL_PEERS_CA, value: /etc/understudy/tls/ca.crt}
            - {name: UNDERSTUDYCTL_PEERS_CERT, value: /etc/understudy/tls/tls.crt}
            - {name: UNDERSTUDYCTL_PEERS_KEY, value: /etc/understudy/tls/tls.key}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          {{- include "understudy.containerSecurity" . | nindent 10 }}
          volumeMounts: {{- include "understudy.volumeMounts" . | nindent 12 }}
      {{- $secret := .Values.job.secretName | default (print $service "-operator-tls") }}
      volumes: {{- include "understudy.volumes" (list . $secret) | nindent 8 }}
{{- end }}
