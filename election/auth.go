package election

import (
	"context"
	"sync"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// tokenCache reuses an etcd auth token until etcd rejects it. clientv3 otherwise authenticates for
// every stream, including each lease renewal. That costs etcd about 100 ms of CPU and a log entry,
// so a few replicas would be enough to make renewals time out.
type tokenCache struct {
	clientv3.Auth

	mu    sync.Mutex // guards token
	token *clientv3.AuthenticateResponse
}

// Authenticate implements clientv3.Auth. Concurrent callers without a token authenticate
// independently, so that one hung etcd member cannot block them all.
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

// dropTokenIfRejected clears the cached token if err shows that it is invalid. It returns err.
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

// authStream detects token rejections on a stream.
type authStream struct {
	grpc.ClientStream
	tokens *tokenCache
}

// RecvMsg implements grpc.ClientStream. etcd rejects a watch with a message rather than a status.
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
