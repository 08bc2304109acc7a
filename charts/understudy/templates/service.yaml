# For stock clients and seeds. Library clients and replicas find the pods' addresses in the store.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "understudy.service" . | quote }}
  labels: {{- include "understudy.labels" . | nindent 4 }}
  # After a reinstallation, as for a restore, running clients would keep dialing the old IP address.
  annotations: {helm.sh/resource-policy: keep}
spec:
  selector: {{- include "understudy.replicaLabels" . | nindent 4 }}
  ports:
    # A service mesh would otherwise take a port named grpc for plaintext.
    - {name: grpc, port: 8443, targetPort: grpc, appProtocol: tls}
