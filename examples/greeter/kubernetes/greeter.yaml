# Three greeter replicas; see docs/operations/kubernetes.md. Adapt the image, namespace, group
# name, resources and ConfigMap, and create two Secrets:
#
#   kubectl create secret generic greeter-tls      --from-file=ca.crt --from-file=tls.crt --from-file=tls.key
#   kubectl create secret generic greeter-etcd-tls --from-file=ca.crt --from-file=tls.crt --from-file=tls.key
#
# The first holds the certificate that replicas present to clients and to each other. The second
# holds their etcd client certificate. cert-manager creates Secrets in the same format.
apiVersion: v1
kind: ConfigMap
metadata:
  name: greeter
data:
  # etcd endpoints, as host:port[,host:port]. Do not use the Kubernetes control plane's etcd.
  etcd: etcd-0.etcd:2379,etcd-1.etcd:2379,etcd-2.etcd:2379
---
# The headless Service only gives each pod a DNS name, such as greeter-0.greeter. Clients discover
# the replicas through etcd.
apiVersion: v1
kind: Service
metadata:
  name: greeter
spec:
  clusterIP: None
  # Peers and clients must be able to reach a joining replica before it is ready.
  publishNotReadyAddresses: true
  selector:
    app: greeter
  ports:
    - name: grpc
      port: 8443
    - name: peers
      port: 8444
---
# Evict one pod at a time, and only while the others are ready, so that draining nodes cannot lose
# the state.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: greeter
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels:
      app: greeter
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: greeter
spec:
  serviceName: greeter
  replicas: 3
  # With OrderedReady, one unready pod would block the others from restarting. Rolling updates
  # still replace one pod at a time and wait for it to become ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app: greeter
  template:
    metadata:
      labels:
        app: greeter
    spec:
      # On SIGTERM a primary hands over and finishes its calls, which takes about a second.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: greeter
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: greeter
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: greeter
          image: registry.example.com/greeter:1
          args:
            - replica
            - --name=$(POD_NAME)
            - --group=greeter
            - --level=stable
            # Set this to true once the group exists, so that an emptied etcd gets no second group.
            - --no-bootstrap=false
            - --etcd=$(ETCD)
            - --etcd-tls=/etc/greeter/etcd-tls
            - --listen=0.0.0.0:8443
            - --advertise=$(POD_NAME).greeter.$(NAMESPACE).svc.cluster.local:8443
            - --peers=0.0.0.0:8444
            - --tls=/etc/greeter/tls
            - --health=0.0.0.0:8081
          env:
            # The pod name is stable across restarts, so it serves as the replica name.
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: ETCD
              valueFrom:
                configMapKeyRef:
                  name: greeter
                  key: etcd
          ports:
            - name: grpc
              containerPort: 8443
            - name: peers
              containerPort: 8444
            - name: health
              containerPort: 8081
          # A replica is ready when it is in-sync, so the next pod can then restart safely. The
          # health port is separate because probes do not support TLS.
          readinessProbe:
            grpc:
              port: 8081
            periodSeconds: 2
            timeoutSeconds: 1
            failureThreshold: 2
          # Check only that the port accepts connections. An unready replica may be joining or
          # waiting for etcd, and killing it would lose its state.
          livenessProbe:
            tcpSocket:
              port: health
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          resources:
            # Allow for twice the state size during snapshot and restore, plus up to 256 MiB of
            # log. Set no CPU limit: half a second of throttling looks like a failure.
            requests:
              cpu: "1"
              memory: 1Gi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: tls
              mountPath: /etc/greeter/tls
              readOnly: true
            - name: etcd-tls
              mountPath: /etc/greeter/etcd-tls
              readOnly: true
            # A joining replica buffers snapshots over 16 MiB here (replica.WithSpoolDir).
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir: {}
        - name: tls
          secret:
            secretName: greeter-tls
        - name: etcd-tls
          secret:
            secretName: greeter-etcd-tls
