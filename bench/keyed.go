package main

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/replica"
)

// workload varies the handler of Add for the keys subcommand.
type workload struct {
	tables       bool // the values are in a table, and Add has a key
	kv           bool // the servers implement the KV service instead; see ycsbSystems
	primaryOnly  bool
	readOnly     bool // Add only returns the value
	keyPerCaller bool // otherwise each call picks a random key
	hotKey       bool // all calls have one key, and the handler sleeps
	hashes       bool // the handler computes
	waiters      int  // the calls for this many keys wait for a side effect
}

const sideEffectTime = 5 * time.Millisecond

var valueTable = understudy.NewTable[*wrapperspb.Int64Value]("values")

// keyedSystem returns a system that runs w: Understudy if w uses tables, and otherwise plain gRPC.
func keyedSystem(name string, w workload) system {
	s := system{name: name, server: newPlain, dial: dialPlain}
	if w.tables {
		s = understudyAt(understudy.Reflected, name)
	}
	return withWorkload(s, w)
}

func withWorkload(s system, w workload) system {
	newServer := s.server
	s.workload = w
	s.unary = true
	s.passive = w.primaryOnly
	s.server = func(cfg serverConfig, app *adder, m *meter) (server, error) {
		app.workload = w
		return newServer(cfg, app, m)
	}
	return s
}

// readSystem returns s with a read-only Add.
func readSystem(s system) system {
	newServer := s.server
	s.workload.readOnly = true
	s.server = func(cfg serverConfig, app *adder, m *meter) (server, error) {
		app.readOnly = true
		return newServer(cfg, app, m)
	}
	return s
}

// replication returns the kind of state and the method options of a's workload.
func (a *adder) replication() (replica.Kind, []replica.Option) {
	if a.kv {
		return replica.Tables(recordTable), tableKVOptions()
	}
	if !a.tables {
		options := []replica.Option{
			replica.WithOrdered(counter.Streams_AddEach_FullMethodName, counter.Streams_Repeat_FullMethodName)}
		if a.readOnly {
			options = append(options, replica.WithReadOnly(counter.Counter_Add_FullMethodName))
		}
		return replica.State(a), options
	}
	options := []replica.Option{replica.WithKey(counter.Counter_Add_FullMethodName, "key")}
	if a.primaryOnly {
		options = append(options, replica.WithPrimaryOnly(counter.Counter_Add_FullMethodName))
	}
	return replica.Tables(valueTable), options
}

// wait performs the workload's side effect, if key has one.
func (w workload) wait(ctx context.Context, key string) error {
	if w.waiters == 0 || key >= keyNames[w.waiters] {
		return nil
	}
	_, err := understudy.SideEffect(ctx, "wait", func(ctx context.Context) ([]byte, error) {
		return nil, pause(ctx, sideEffectTime)
	})
	return err
}

// addToTable is add for a workload with tables. Replicas run calls for different keys in different
// orders, so the history is a sum of hashes, which depends only on the order within each key.
func (a *adder) addToTable(ctx context.Context, r *counter.AddRequest) int64 {
	a.work()
	v, _ := valueTable.Get(ctx, r.GetKey())
	v.Value += r.GetDelta()
	valueTable.Put(ctx, r.GetKey(), v)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.summary.Adds++
	a.summary.Sum += r.GetDelta()
	a.summary.History += fold(fold(fnvOffset, uint64(v.Value)), uint64(r.GetDelta()))
	return v.Value
}
