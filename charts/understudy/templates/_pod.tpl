{{/*
The template of a shard's pods. The keys are root, labels, and those of an entry of understudy.shards.
*/}}
{{- define "understudy.pod" -}}
{{- $root := .root }}
{{- $values := $root.Values }}
{{- $labels := .labels }}
{{- $service := include "understudy.service" $root }}
{{- $volumes := list $root ($values.tls.secretName | default (print $service "-tls")) }}
{{- $archive := $values.archive | default dict -}}
metadata:
  labels: {{ toJson $labels }}
spec:
  serviceAccountName: {{ .set }}-replica
  {{- include "understudy.podSecurity" $root | nindent 2 }}
  # The replica limits its graceful stop, including drainDelay, to 25 s.
  terminationGracePeriodSeconds: 30
  {{- with $values.nodeSelector }}
  nodeSelector: {{ toJson . }}
  {{- end }}
  {{- with $values.tolerations }}
  tolerations: {{ toJson . }}
  {{- end }}
  # Replicas must fail independently, so each needs a node of its own.
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{ toJson $labels }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{ toJson $labels }}
  containers:
    - name: replica
      image: {{ required "set image to your program's image" $values.image | quote }}
      {{- with $values.args }}
      args: {{ include "understudy.args" . }}
      {{- end }}
      # Nothing here depends on the other shards, so adding one restarts no pod.
      env:
        - {name: UNDERSTUDY_SERVICE, value: {{ quote $service }}}
        {{- with .name }}
        - {name: UNDERSTUDY_SHARD, value: {{ quote . }}}
        {{- end }}
        # The pod's name is stable across restarts.
        - {name: UNDERSTUDY_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        # With a DNS name, caches would hold the previous pod's address during a rollout.
        - {name: UNDERSTUDY_ADVERTISE, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: UNDERSTUDY_LISTEN, value: ":8443"}
        - {name: UNDERSTUDY_PEERS, value: ":8444"}
        - {name: UNDERSTUDY_MONITORING, value: ":8081"}
        {{- if regexMatch "^-?[1-9][0-9]*$" (toString $values.drainDelay) }}
        {{- fail "drainDelay needs a unit, as in 5s" }}
        {{- end }}
        - {name: UNDERSTUDY_DRAIN_DELAY, value: {{ quote $values.drainDelay }}}
        - {name: UNDERSTUDY_TLS, value: /etc/understudy/tls}
        {{- if $values.journal.enabled }}
        # A recovery renames the directory, which is not possible for a mount point.
        - {name: UNDERSTUDY_JOURNAL, value: /var/lib/understudy/journal}
        {{- else }}
        - {name: UNDERSTUDY_IN_MEMORY, value: "true"}
        {{- end }}
        {{- if $values.quorumCommit }}
        {{- if not $values.journal.enabled }}{{ fail "quorumCommit needs journal.enabled" }}{{ end }}
        - {name: UNDERSTUDY_QUORUM_COMMIT, value: "true"}
        {{- end }}
        {{- if $archive.url }}
        {{- if not $values.journal.enabled }}{{ fail "the archive needs journal.enabled" }}{{ end }}
        - {name: UNDERSTUDY_ARCHIVE, value: {{ quote $archive.url }}}
        {{- with $archive.retention }}
        - {name: UNDERSTUDY_ARCHIVE_RETENTION, value: {{ quote . }}}
        {{- end }}
        {{- with $archive.recipients }}
        - {name: UNDERSTUDY_ARCHIVE_RECIPIENT, value: {{ join "," . | quote }}}
        {{- end }}
        {{- with $archive.endpoint }}
        - {name: AWS_ENDPOINT_URL_S3, value: {{ quote . }}}
        {{- end }}
        {{- with $archive.region }}
        - {name: AWS_REGION, value: {{ quote . }}}
        {{- end }}
        {{- end }}
        {{- with $values.etcd.endpoints }}
        - {name: UNDERSTUDY_ETCD, value: {{ join "," . | quote }}}
        - {name: UNDERSTUDY_ETCD_INSECURE, value: {{ quote $values.etcd.insecure }}}
        {{- else }}
        - {name: UNDERSTUDY_KUBERNETES, value: {{ quote $root.Release.Namespace }}}
        {{- end }}
        {{- if $values.etcd.secretName }}
        - {name: UNDERSTUDY_ETCD_TLS, value: /etc/understudy/etcd-tls}
        {{- end }}
        {{- range $values.env }}
        - {{ toJson . }}
        {{- end }}
      {{- with $archive.secretName }}
      # A missing Secret fails the uploads, and not the pod.
      envFrom:
        - secretRef: {name: {{ quote . }}, optional: true}
      {{- end }}
      ports:
        - {name: grpc, containerPort: 8443}
        - {name: peers, containerPort: 8444}
        - {name: monitoring, containerPort: 8081}
      # A replica is ready when it is in sync, so the next pod can then restart safely.
      readinessProbe:
        httpGet: {path: /readyz, port: 8081}
        periodSeconds: 2
        timeoutSeconds: 1
        failureThreshold: 2
      # Check only that the port accepts connections. An unready replica may hold the only copy of
      # the state, and must not be killed.
      livenessProbe:
        tcpSocket: {port: 8081}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 3
      resources: {{ toJson $values.resources }}
      {{- include "understudy.containerSecurity" $root | nindent 6 }}
      volumeMounts:
        {{- include "understudy.volumeMounts" $volumes | nindent 8 }}
        {{- if $values.journal.enabled }}
        - {name: journal, mountPath: /var/lib/understudy}
        {{- end }}
  volumes: {{- include "understudy.volumes" $volumes | nindent 4 }}
{{- end }}
