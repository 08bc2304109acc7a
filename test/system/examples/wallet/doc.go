// Package wallet tests examples/wallet with real processes, etcd and an HTTP receiver.
package wallet
