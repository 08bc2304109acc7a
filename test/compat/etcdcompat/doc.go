// Package etcdcompat tests groups against etcd deployments with passwords, learners, gateways and
// namespaces. The tests run in real time against the etcd program that the flag -etcd names, and
// are skipped without it:
//
//	make suite NAME=etcd ETCD=/usr/bin/etcd
package etcdcompat
