package system

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// GroupName derives the name of group n from a base name.
func GroupName(name string, n int) string {
	if n == 0 {
		return name
	}
	return fmt.Sprintf("%s-%d", name, n)
}

// multiGroupServer hosts one replica of each of several groups, each with its own state, gRPC
// server and listener.
type multiGroupServer struct {
	replicas []server
	meter    *meter.Meter
}

// newReplicas creates one replica per group. The first uses app as its state.
func newReplicas(cfg serverConfig, replicaMode mode, app *adder, m *meter.Meter) (server, error) {
	all := &multiGroupServer{meter: m}
	for i := range cfg.groups {
		groupCfg := cfg
		groupCfg.group = GroupName(cfg.group, i)
		if i > 0 {
			groupCfg.peers = control.AnyPort
			app = newAdder()
		}
		r, err := newReplica(groupCfg, replicaMode, app, m)
		if err != nil {
			return nil, err
		}
		all.replicas = append(all.replicas, r)
	}
	if len(all.replicas) == 1 {
		return all.replicas[0], nil
	}
	return all, nil
}

// serve serves the first group on lis and the others on new ports, which clients discover in etcd.
func (g *multiGroupServer) serve(ctx context.Context, lis net.Listener) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var serving sync.WaitGroup
	defer serving.Wait()
	for i, r := range g.replicas {
		on := lis
		if i > 0 {
			other, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				cancel(err)
				break
			}
			on = g.meter.Listen(other)
		}
		serving.Go(func() {
			if err := r.serve(ctx, on); err != nil && ctx.Err() == nil {
				cancel(err)
			}
		})
	}
	<-ctx.Done()
	if err := context.Cause(ctx); !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// status returns the first group's status, with the events of all groups.
func (g *multiGroupServer) status() control.GroupStatus {
	s := g.replicas[0].status()
	for _, r := range g.replicas[1:] {
		other := r.status()
		s.Events += other.Events + other.Epoch
	}
	return s
}

func (g *multiGroupServer) state() control.State {
	all := control.State{History: fnvOffset}
	for _, r := range g.replicas {
		s := r.state()
		all.Adds += s.Adds
		all.Sum += s.Sum
		all.History = fold(all.History, s.History)
	}
	return all
}
