package testservice

import (
	"context"
	"fmt"
	"path"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A Closure is the body of one call. Its result is the reply.
type Closure = func(ctx context.Context) (string, error)

// Closures lets a test supply the body of each call, if all replicas run in the test's process. A
// request has the form "KEY/NAME", and selects the closure with that name. The zero value is ready,
// and is safe for concurrent use.
type Closures struct {
	last   atomic.Int64 // the name of the latest closure of Request
	byName sync.Map
}

// Request returns a new request for a call that runs f with the given key.
func (c *Closures) Request(key string, f Closure) *wrapperspb.StringValue {
	return c.NamedRequest(key, fmt.Sprint(c.last.Add(1)), f)
}

// NamedRequest is like Request, but returns equal requests for one key and name. They all run the
// first closure with that name, which must have no slash and must not be a number.
func (c *Closures) NamedRequest(key, name string, f Closure) *wrapperspb.StringValue {
	c.byName.LoadOrStore(name, f)
	return wrapperspb.String(key + "/" + name)
}

// Serve runs the closure that req selects.
func (c *Closures) Serve(ctx context.Context, req *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	f, _ := c.byName.Load(path.Base(req.GetValue()))
	reply, err := f.(Closure)(ctx)
	return wrapperspb.String(reply), err
}
