package main

import (
	"context"
	"io"
	"net"
	"os"
	"os/signal"
	"runtime"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// serverMain runs the server subcommand: one server of a system, until stdin is closed.
func serverMain(cfg serverConfig, in io.Reader, out, _ io.Writer) error {
	signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C
	defer runtime.KeepAlive(newBallast(cfg.ballast))
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	s, _ := findSystem(cfg.system)
	m := newMeter(cfg.delay)
	app := newAdder()
	app.cpuTime = cfg.turn
	app.bulk = cfg.bulk
	app.fill(cfg.filled)
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer lis.Close()
	srv, err := s.server(cfg, app, m)
	if err != nil {
		return err
	}
	handle := func(ctx context.Context, c command) (event, error) {
		j, isRaft := srv.(raftServer)
		switch {
		case c.Do == doStatus:
			r := serverReport{Addr: lis.Addr().String(), Status: srv.status(), State: srv.state()}
			if isRaft {
				r.PeerAddr = j.peerAddr()
			}
			if t, ok := srv.(failoverReporter); ok {
				r.Failover = t.lastFailover()
			}
			return event{Server: &r}, nil
		case c.Do == doJoin && isRaft:
			return event{}, j.join(ctx, c.Peers)
		}
		return event{}, process.Unknown(c)
	}
	listening := make(chan error, 1)
	go func() {
		listening <- serve(ctx, in, out, m, handle)
		cancel()
	}()
	if err := srv.serve(ctx, m.listen(lis)); err != nil && ctx.Err() == nil {
		return err
	}
	if ctx.Err() == nil {
		return nil
	}
	return <-listening
}

// failoverReporter is a server that reports its most recent takeover, or nil if there was none.
type failoverReporter interface{ lastFailover() *failover }
