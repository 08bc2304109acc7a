package executor

import (
	"cmp"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/store"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// tableReader is a read-only stream whose handler sees the tables as of its latest request.
type tableReader struct {
	grpc.ServerStream
	tables *store.Store
	method *Method
	turn   *turn.Turn
}

// serve runs the handler. An invalid table operation replaces its result.
func (r tableReader) serve() (err error) {
	var keys []string
	if r.method.ClientStreams {
		md, _ := metadata.FromIncomingContext(r.Context())
		if keys, err = r.method.MetadataKeys(md); err != nil {
			return err
		}
	}
	r.turn.Tx = r.tables.BeginRead(keys)
	err = r.method.serve(r.method.instance(), r)
	return cmp.Or(r.turn.Tx.Err(), err)
}

// RecvMsg implements grpc.ServerStream.
func (r tableReader) RecvMsg(v any) error {
	if err := r.ServerStream.RecvMsg(v); err != nil {
		return err
	}
	if r.method.ClientStreams || !r.method.IsKeyed() {
		r.tables.Refresh(r.turn.Tx)
		return nil
	}
	request, err := Marshal(v)
	if err != nil {
		return err
	}
	keys, err := r.method.Keys(request)
	if err == nil { // generated code receives the only request before the handler can start goroutines
		r.turn.Tx = r.tables.BeginRead(keys)
	}
	return err
}

// SendMsg implements grpc.ServerStream.
func (r tableReader) SendMsg(v any) error {
	if err := r.turn.Tx.Err(); err != nil { // v may reflect a failed read
		return err
	}
	return r.ServerStream.SendMsg(v)
}
