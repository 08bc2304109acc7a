package transport

import (
	"io"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/locator"
)

// WithDialled replaces how the store that a target names is dialled.
func WithDialled(dial func(endpoints []string, group string) (election.Election, io.Closer, error)) Option {
	return func(c *config) {
		c.elect = func(t locator.Target) (election.Election, io.Closer, error) { return dial(t.Endpoints, t.Group) }
	}
}
