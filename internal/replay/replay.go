// Package rehearsal lets package understudytest execute again what a replica has executed: it can't
// import what executes.
package replay

import (
	"bytes"
	"context"
	"runtime"
	"strconv"
)

// Turn is one that a backup has executed. Only a [Stage] knows what is in it.
type Turn any

// Rehearsal is between a test and the replica that is joined with it.
type Hooks struct {
	// Heard, if it isn't nil, is given each turn that the replica executes as a backup.
	OnTurn func(Turn)
	// Strays, if it isn't nil, is told of a method whose handler has used its stream in a goroutine
	// that isn't one of its turns'. To look costs some microseconds each time.
	OnUnmanagedGoroutine func(method string)
	// Stage is the replica's application, for who doesn't serve it. Join sets it.
	Replayer Replayer
}

// Stage is an application that a test drives.
type Replayer interface {
	// Take executes a turn.
	Execute(Turn) Output
	// Enter makes it go on from where another stage is: with its state, and with its streaming
	// handlers, which are entered again. It says false if one of these can't be.
	RestoreFrom(Replayer) (ok bool, err error)
	// State is what the application's Snapshot writes.
	State() ([]byte, error)
	// End ends the streaming handlers.
	Close()
}

// Said is what a turn has said.
type Output struct {
	OrderNum, Digest uint64
	Method           string // empty: it was of no method
}

type key struct{}

// With gives a replica that is joined with the context a rehearsal.
func NewContext(ctx context.Context, h *Hooks) context.Context {
	return context.WithValue(ctx, key{}, h)
}

// From returns a context's rehearsal; nil if it has none.
func FromContext(ctx context.Context) *Hooks {
	h, _ := ctx.Value(key{}).(*Hooks)
	return h
}

// Goroutine is the number of the one that calls it.
func GoroutineID() uint64 {
	var stack [64]byte
	n := runtime.Stack(stack[:], false)
	number, _, _ := bytes.Cut(bytes.TrimPrefix(stack[:n], []byte("goroutine ")), []byte(" "))
	id, _ := strconv.ParseUint(string(number), 10, 64) // else nobody's
	return id
}
