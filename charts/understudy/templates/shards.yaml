{{- $service := include "understudy.service" . }}
{{- range include "understudy.shards" . | fromJsonArray }}
{{- $labels := include "understudy.labels" $ | fromYaml
  | merge (dict "app.kubernetes.io/component" "replica" "understudy-shard" .set) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .set }}-replica
  labels: {{ toJson $labels }}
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
      # A handover takes about a second, and the final checkpoint up to 20 s.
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
          args: {{ toJson . }}
          {{- end }}
          # Nothing here depends on the other shards, so adding one restarts no pod.
          env:
            - {name: UNDERSTUDY_SERVICE, value: {{ quote $service }}}
            {{- with .name }}
            - {name: UNDERSTUDY_SHARD, value: {{ quote . }}}
            {{- end }}
            - {name: UNDERSTUDY_BOOTSTRAP, value: {{ quote .bootstrap }}}
            # The pod's name is stable across restarts.
            - {name: UNDERSTUDY_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - name: UNDERSTUDY_ADVERTISE
              value: $(UNDERSTUDY_NAME).{{ $service }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:8443
            - {name: UNDERSTUDY_LISTEN, value: ":8443"}
            - {name: UNDERSTUDY_PEERS, value: ":8444"}
            - {name: UNDERSTUDY_HEALTH, value: ":8081"}
            - {name: UNDERSTUDY_TLS, value: /etc/understudy/tls}
            {{- if $.Values.journal.enabled }}
            # A recovery renames the directory, which is not possible for a mount point.
            - {name: UNDERSTUDY_JOURNAL, value: /var/lib/understudy/journal}
            {{- end }}
            {{- with $.Values.etcd.endpoints }}
            - {name: UNDERSTUDY_ETCD, value: {{ join "," . | quote }}}
            {{- end }}
            {{- if $.Values.etcd.secretName }}
            - {name: UNDERSTUDY_ETCD_TLS, value: /etc/understudy/etcd-tls}
            {{- end }}
            {{- range $.Values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 8443}
            - {name: peers, containerPort: 8444}
            - {name: health, containerPort: 8081}
          # A replica is ready when it is in sync, so the next pod can then restart safely. The health
          # port is separate because probes do not support TLS.
          readinessProbe:
            grpc: {port: 8081}
            periodSeconds: 2
            timeoutSeconds: 1
            failureThreshold: 2
          # Check only that the port accepts connections. An unready replica may hold the only copy of
          # the state, and must not be killed.
          livenessProbe:
            tcpSocket: {port: health}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          resources: {{ toJson $.Values.resources }}
          {{- include "understudy.containerSecurity" $ | nindent 10 }}
          volumeMounts:
            {{- include "understudy.volumeMounts" $ | nindent 12 }}
            # A joining replica buffers snapshots over 16 MiB here.
            - {name: tmp, mountPath: /tmp}
            {{- if $.Values.journal.enabled }}
            - {name: journal, mountPath: /var/lib/understudy}
            {{- end }}
      volumes:
        {{- $secret := $.Values.tls.secretName | default (print (include "understudy.service" $) "-tls") }}
        {{- include "understudy.volumes" (list $ $secret) | nindent 8 }}
        - {name: tmp, emptyDir: {}}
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
            storage: {{ quote $.Values.journal.size }}
  {{- end }}
{{- end }}
