# The headless Service only gives each pod a DNS name. Clients discover the replicas in the store.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "understudy.service" . | quote }}
  labels: {{- include "understudy.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Peers and clients must be able to reach a joining replica before it is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "understudy.labels" . | nindent 4 }}
    app.kubernetes.io/component: replica
  ports:
    - {name: grpc, port: 8443}
    - {name: peers, port: 8444}
