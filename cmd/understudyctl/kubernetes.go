//go:build !nokubernetes

package main

import "github.com/understudy-rpc/understudy/election/kubernetes"

func (c *cluster) connectKubernetes() error {
	store, err := kubernetes.Connect(c.namespace)
	if err == nil {
		c.groups = store
		c.close = store.Close
	}
	return err
}
