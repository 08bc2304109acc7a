//go:build !nokubernetes

package main

import "github.com/understudy-rpc/understudy/election/kubernetes"

func (c *cluster) connectKubernetes() error {
	store, err := kubernetes.Connect(c.namespace)
	if err == nil {
		c.groups, c.close = store, store.Close
	}
	return err
}
