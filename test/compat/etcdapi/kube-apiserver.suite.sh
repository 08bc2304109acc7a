# Suite: Runs etcd's client and kube-apiserver on a service with the etcd API, through 12 kills.
# Duration: 3 minutes
# Needs: Linux, micromamba
# Runs: weekly
#
# It installs etcd and kube-apiserver from conda-forge in the user's cache directory. SUITEFLAGS
# adds flags; -h lists them.

tools=$(tools/conda.sh etcd=3.4.16 kubernetes-server=1.34.3)
go -C test/compat/etcdapi build -o "$SCRATCH/" ./cmd/etcdapi ./cmd/check
"$SCRATCH/check" -server "$SCRATCH/etcdapi" -etcd "$tools/etcd" -kube-apiserver "$tools/kube-apiserver" ${SUITEFLAGS:-}
