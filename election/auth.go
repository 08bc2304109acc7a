package election

import (
	"context"
	"sync"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// login lets an etcd client log in once for all that it does, and again when etcd doesn't take the
// token any more. The client itself logs in for each stream, of which a lease's renewal is one.
// That costs etcd a tenth of a second of CPU, and an entry in its log: a few replicas would keep it
// from renewing their leases in time.
type tokenCache struct {
	clientv3.Auth

	mu    sync.Mutex // guards what follows
	token *clientv3.AuthenticateResponse
}

// Authenticate implements clientv3.Auth. Those who ask at once, without a token, each log in: one
// member of etcd may never answer.
func (c *tokenCache) Authenticate(ctx context.Context, name, password string) (*clientv3.AuthenticateResponse, error) {
	c.mu.Lock()
	token := c.token
	c.mu.Unlock()
	if token != nil {
		return token, nil
	}
	token, err := c.Auth.Authenticate(ctx, name, password)
	if err == nil {
		c.mu.Lock()
		c.token = token
		c.mu.Unlock()
	}
	return token, err
}

// sees forgets the token if an error says that it isn't taken.
func (c *tokenCache) dropTokenIfRejected(err error) error {
	switch rpctypes.Error(err) {
	case rpctypes.ErrInvalidAuthToken, rpctypes.ErrAuthOldRevision:
		c.mu.Lock()
		c.token = nil
		c.mu.Unlock()
	}
	return err
}

func (c *tokenCache) unary(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	return c.dropTokenIfRejected(invoke(ctx, method, req, reply, conn, opts...))
}

func (c *tokenCache) stream(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	s, err := open(ctx, desc, conn, method, opts...)
	if err != nil {
		return nil, c.dropTokenIfRejected(err)
	}
	return authStream{s, c}, nil
}

// loggedIn is a stream that was opened with the token.
type authStream struct {
	grpc.ClientStream
	tokens *tokenCache
}

// RecvMsg implements grpc.ClientStream. A watch is refused by a message.
func (s authStream) RecvMsg(m any) error {
	err := s.tokens.dropTokenIfRejected(s.ClientStream.RecvMsg(m))
	if w, ok := m.(*etcdserverpb.WatchResponse); ok && err == nil && w.GetCanceled() {
		switch w.GetCancelReason() {
		case rpctypes.ErrGRPCInvalidAuthToken.Error():
			_ = s.tokens.dropTokenIfRejected(rpctypes.ErrGRPCInvalidAuthToken)
		case rpctypes.ErrGRPCAuthOldRevision.Error():
			_ = s.tokens.dropTokenIfRejected(rpctypes.ErrGRPCAuthOldRevision)
		}
	}
	return err
}
