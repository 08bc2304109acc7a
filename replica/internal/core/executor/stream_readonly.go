package executor

import (
	"cmp"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// tableReader is a read-only stream whose handler sees the tables as of its latest request.
type tableReader struct {
	grpc.ServerStream
	app    *App
	method *Method
	turn   *turn.Turn
	caller *admission.Account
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
	err = r.begin(keys)
	defer func() { r.turn.Tx.End() }()
	if err != nil {
		return err
	}
	err = r.method.serve(r.method.instance(), r)
	return cmp.Or(r.turn.Tx.Err(), err)
}

// begin gives the handler a view of the rows, which has failed unless the group owns their slot.
func (r tableReader) begin(keys []string) error {
	md, _ := metadata.FromIncomingContext(r.Context())
	allowance := tables.Allowance{Account: &r.caller.FormerRows, Limit: r.caller.FormerRowsLimit}
	tx := r.app.tables.BeginLongRead(keys, allowance).WithScope(scopeOf(md))
	tx.Fail(r.app.checkSlot(tx.Owned(), keys))
	r.turn.Tx = tx
	return tx.Err()
}

// refresh updates the handler's view, and fails the call if its slot has left the group.
func (r tableReader) refresh() error {
	tx := r.turn.Tx
	r.app.tables.Refresh(tx)
	if r.app.checkSlot(tx.Owned(), tx.Keys()) != nil {
		tx.Fail(errSlotMoved)
		return errSlotMoved
	}
	return nil
}

// RecvMsg implements grpc.ServerStream. It updates the handler's view of the tables after each
// message. The only request of a keyed method also determines the keys of that view.
func (r tableReader) RecvMsg(v any) error {
	if err := r.ServerStream.RecvMsg(v); err != nil {
		return err
	}
	if r.method.ClientStreams || !r.method.IsKeyed() {
		return r.refresh()
	}
	request, err := Marshal(v)
	if err != nil {
		return err
	}
	keys, err := r.method.Keys(request)
	if err != nil {
		return err
	}
	r.turn.Tx.End()
	return r.begin(keys) // generated code receives the only request before the handler can start goroutines
}

// SendMsg implements grpc.ServerStream.
func (r tableReader) SendMsg(v any) error {
	if err := r.turn.Tx.Err(); err != nil { // v may reflect a failed read
		return err
	}
	return r.ServerStream.SendMsg(v)
}
