// Command restate serves the counter as a Restate virtual object, for the benchmark peers. It
// prints its address, and exits when its standard input is closed.
//
// It is a program of its own because the Restate SDK compiles a WebAssembly module when a process
// starts, which would slow down and enlarge the processes of all other systems.
package main

import (
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"runtime"
	"time"

	restate "github.com/restatedev/sdk-go"
	"github.com/restatedev/sdk-go/server"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// add adds to the counter that the object's key names. It also counts the calls, so that the
// benchmark can detect a lost or repeated one.
func add(ctx restate.ObjectContext, r *counter.AddRequest) (*counter.AddReply, error) {
	state, err := restate.Get[control.State](ctx, "state")
	if err != nil {
		return nil, err
	}
	state.Adds++
	state.Sum += r.GetDelta()
	restate.Set(ctx, "state", state)
	return &counter.AddReply{Value: state.Sum}, nil
}

func main() { os.Exit(cli.ExitCode(run(), os.Stderr)) }

func run() error {
	defer runtime.KeepAlive(meter.NewBallast(true))
	// No other system logs each call, or keeps the history of completed calls.
	warnings := slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})
	object := restate.NewObject("Counter", restate.WithJournalRetention(0)).
		Handler("Add", restate.NewObjectHandler(add, restate.WithProto))
	handler, err := server.NewRestate().WithLogger(warnings, true).Bind(object).Handler()
	if err != nil {
		return err
	}
	lis, err := net.Listen("tcp", control.AnyPort)
	if err != nil {
		return err
	}
	s := &http.Server{Handler: handler, Protocols: new(http.Protocols), ReadHeaderTimeout: 5 * time.Second}
	s.Protocols.SetUnencryptedHTTP2(true)
	done := make(chan error, 2)
	go func() { done <- s.Serve(lis) }()
	go func() {
		_, err := io.Copy(io.Discard, os.Stdin)
		done <- err
	}()
	fmt.Println(lis.Addr())
	return <-done
}
