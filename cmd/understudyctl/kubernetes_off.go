//go:build nokubernetes

package main

import "errors"

func (c *cluster) connectKubernetes() error {
	return errors.New("this binary was built with the tag nokubernetes")
}
