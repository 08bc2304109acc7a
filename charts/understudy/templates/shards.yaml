{{- $service := include "understudy.service" . }}
{{- $volumes := list . (.Values.tls.secretName | default (print $service "-tls")) }}
{{- $archive := .Values.archive | default dict }}
{{- range include "understudy.shards" . | fromJsonArray }}
{{- $labels := include "understudy.replicaLabels" $ | fromYaml | merge (dict "understudy-shard" .set) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .set }}-replica
  labels: {{ toJson $labels }}
  {{- with $archive.serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
# A drain evicts one replica of a shard, and only while the others are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote .set }}
  labels: {{ toJson $labels }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {{ toJson $labels }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote .set }}
  labels: {{ toJson $labels }}
spec:
  serviceName: {{ quote $service }}
  replicas: {{ $.Values.replicas }}
  # With OrderedReady, one unready pod would block the others from restarting. Rolling updates still
  # replace one pod at a time and wait for it to become ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      labels: {{ toJson $labels }}
    spec:
      serviceAccountName: {{ .set }}-replica
      {{- include "understudy.podSecurity" $ | nindent 6 }}
      # The replica limits its graceful stop, including drainDelay, to 25 s.
      terminationGracePeriodSeconds: 30
      {{- with $.Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with $.Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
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
          image: {{ required "set image to your program's image" $.Values.image | quote }}
          {{- with $.Values.args }}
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
            - {name: UNDERSTUDY_DRAIN_DELAY, value: {{ quote $.Values.drainDelay }}}
            - {name: UNDERSTUDY_TLS, value: /etc/understudy/tls}
            {{- if $.Values.journal.enabled }}
            # A recovery renames the directory, which is not possible for a mount point.
            - {name: UNDERSTUDY_JOURNAL, value: /var/lib/understudy/journal}
            {{- else }}
            - {name: UNDERSTUDY_IN_MEMORY, value: "true"}
            {{- end }}
            {{- if $.Values.quorumCommit }}
            {{- if not $.Values.journal.enabled }}{{ fail "quorumCommit needs journal.enabled" }}{{ end }}
            - {name: UNDERSTUDY_QUORUM_COMMIT, value: "true"}
            {{- end }}
            {{- if $archive.url }}
            {{- if not $.Values.journal.enabled }}{{ fail "the archive needs journal.enabled" }}{{ end }}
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
            {{- with $.Values.etcd.endpoints }}
            - {name: UNDERSTUDY_ETCD, value: {{ join "," . | quote }}}
            - {name: UNDERSTUDY_ETCD_INSECURE, value: {{ quote $.Values.etcd.insecure }}}
            {{- else }}
            - {name: UNDERSTUDY_KUBERNETES, value: {{ quote $.Release.Namespace }}}
            {{- end }}
            {{- if $.Values.etcd.secretName }}
            - {name: UNDERSTUDY_ETCD_TLS, value: /etc/understudy/etcd-tls}
            {{- end }}
            {{- range $.Values.env }}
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
          resources: {{ toJson $.Values.resources }}
          {{- include "understudy.containerSecurity" $ | nindent 10 }}
          volumeMounts:
            {{- include "understudy.volumeMounts" $volumes | nindent 12 }}
            {{- if $.Values.journal.enabled }}
            - {name: journal, mountPath: /var/lib/understudy}
            {{- end }}
      volumes: {{- include "understudy.volumes" $volumes | nindent 8 }}
  {{- if $.Values.journal.enabled }}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata:
        name: journal
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.journal.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "understudy.journalSize" (list $ .set) | quote }}
  {{- end }}
{{- end }}
