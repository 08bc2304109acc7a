# For stock clients and seeds. Library clients and replicas find the pods' addresses in the store.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "understudy.service" . | quote }}
  labels: {{- include "understudy.labels" . | nindent 4 }}
spec:
  selector: {{- include "understudy.replicaLabels" . | nindent 4 }}
  ports:
    - {name: grpc, port: 8443, targetPort: grpc}
