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
type Rehearsal struct {
	// Heard, if it isn't nil, is given each turn that the replica executes as a backup.
	Heard func(Turn)
	// Strays, if it isn't nil, is told of a method whose handler has used its stream in a goroutine
	// that isn't one of its turns'. To look costs some microseconds each time.
	Strays func(method string)
	// Stage is the replica's application, for who doesn't serve it. Join sets it.
	Stage Stage
}

// Stage is an application that a test drives.
type Stage interface {
	// Take executes a turn.
	Take(Turn) Said
	// Enter makes it go on from where another stage is: with its state, and with its streaming
	// handlers, which are entered again. It says false if one of these can't be.
	Enter(Stage) (ok bool, err error)
	// State is what the application's Snapshot writes.
	State() ([]byte, error)
	// End ends the streaming handlers.
	End()
}

// Said is what a turn has said.
type Said struct {
	OrderNum, Digest uint64
	Method           string // empty: it was of no method
}

type key struct{}

// With gives a replica that is joined with the context a rehearsal.
func With(ctx context.Context, r *Rehearsal) context.Context { return context.WithValue(ctx, key{}, r) }

// From returns a context's rehearsal; nil if it has none.
func From(ctx context.Context) *Rehearsal {
	r, _ := ctx.Value(key{}).(*Rehearsal)
	return r
}

// Goroutine is the number of the one that calls it.
func Goroutine() uint64 {
	var stack [64]byte
	n := runtime.Stack(stack[:], false)
	number, _, _ := bytes.Cut(bytes.TrimPrefix(stack[:n], []byte("goroutine ")), []byte(" "))
	k, _ := strconv.ParseUint(string(number), 10, 64) // else nobody's
	return k
}
