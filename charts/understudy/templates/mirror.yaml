{{- $mirror := .Values.mirror | default dict }}
{{- if $mirror.secretName }}
{{- $service := include "understudy.service" . }}
{{- $archive := .Values.archive | default dict }}
{{- $all := include "understudy.labels" . | fromYaml | merge (dict "app.kubernetes.io/component" "mirror") }}
---
# It has no role, because a mirror needs no store.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $service }}-mirror
  labels: {{ toJson $all }}
  {{- with $mirror.serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $service }}-mirror
  labels: {{ toJson $all }}
spec:
  podSelector:
    matchLabels: {{ toJson $all }}
  policyTypes: [Ingress]
  {{- with .Values.networkPolicy.monitoring }}
  ingress:
    - ports: [{port: monitoring}]
      from: {{ toJson . }}
  {{- end }}
{{- end }}
{{- range include "understudy.shards" . | fromJsonArray }}
{{- $labels := merge (dict "understudy-shard" .set) $all }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .set }}-mirror
  labels: {{ toJson $labels }}
spec:
  replicas: 1
  # One of two mirrors of a group would exit.
  strategy:
    type: Recreate
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      labels: {{ toJson $labels }}
    spec:
      serviceAccountName: {{ $service }}-mirror
      {{- $security := include "understudy.podSecurity" $ | fromYaml }}
      {{- set $security "automountServiceAccountToken" false | toYaml | nindent 6 }}
      {{- with $.Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with $.Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      containers:
        - name: mirror
          image: {{ required "set mirror.image to the image that the replicas run" $mirror.image | quote }}
          {{- with $mirror.args }}
          args: {{ include "understudy.args" . }}
          {{- end }}
          env:
            - {name: UNDERSTUDY_SERVICE, value: {{ quote $service }}}
            {{- with .name }}
            - {name: UNDERSTUDY_SHARD, value: {{ quote . }}}
            {{- end }}
            - {name: UNDERSTUDY_MONITORING, value: ":8081"}
            - {name: UNDERSTUDY_ARCHIVE, value: {{ required "the mirror needs archive.url" $archive.url | quote }}}
            - name: UNDERSTUDY_MIRROR
              valueFrom: {secretKeyRef: {name: {{ quote $mirror.secretName }}, key: UNDERSTUDY_MIRROR}}
            {{- with get ($mirror.accept | default dict) .group }}
            - {name: UNDERSTUDY_MIRROR_ACCEPT, value: {{ quote . }}}
            {{- end }}
            {{- if $mirror.identitySecretName }}
            - {name: UNDERSTUDY_ARCHIVE_IDENTITY, value: /etc/understudy/archive/identity}
            {{- end }}
            {{- with $archive.endpoint }}
            - {name: AWS_ENDPOINT_URL_S3, value: {{ quote . }}}
            {{- end }}
            {{- with $archive.region }}
            - {name: AWS_REGION, value: {{ quote . }}}
            {{- end }}
            {{- range $mirror.env }}
            - {{ toJson . }}
            {{- end }}
          # The last source of a variable takes precedence.
          envFrom:
            {{- with $archive.secretName }}
            - secretRef: {name: {{ quote . }}, optional: true}
            {{- end }}
            - secretRef: {name: {{ quote $mirror.secretName }}}
          ports:
            - {name: monitoring, containerPort: 8081}
          # It holds the same state as a replica.
          resources: {{ toJson $.Values.resources }}
          {{- include "understudy.containerSecurity" $ | nindent 10 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if $mirror.identitySecretName }}
            - {name: identity, mountPath: /etc/understudy/archive, readOnly: true}
            {{- end }}
      volumes:
        # A base is buffered here.
        - {name: tmp, emptyDir: {}}
        {{- with $mirror.identitySecretName }}
        - name: identity
          secret:
            secretName: {{ quote . }}
        {{- end }}
{{- end }}
{{- end }}
