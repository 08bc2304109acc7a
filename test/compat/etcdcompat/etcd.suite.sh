# Suite: Tests passwords, learners, a gateway and namespaces against the program ETCD (etcd).
# Duration: minutes
# Needs: etcd

go -C test test -count=1 -v ./compat/etcdcompat -etcd "${ETCD:-etcd}"
go -C test test -count=1 -run TestElectionContract ./system/e2e -etcd-latency 150ms
