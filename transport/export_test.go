package transport

import (
	"context"
	"io"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/locator"
)

// WithElectionDialer replaces the function that dials the target's store.
func WithElectionDialer(dial func(endpoints []string, group string) (election.Election, io.Closer, error)) Option {
	return func(c *config) {
		c.openElection = func(t locator.Target) (election.Election, io.Closer, error) {
			return dial(t.Endpoints, t.Group)
		}
	}
}

// Connect binds r to conn without opening a session, as a backup's nested call does.
func (r *Resolver) Connect(ctx context.Context, conn *grpc.ClientConn) error {
	return r.conns.get(conn).connect(ctx, conn)
}
