package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/etcdcluster"
)

const (
	registerPrefix = "/registers/"
	historyCallers = 6

	// maxThinkTime limits the length of the history, because Porcupine's memory grows with its
	// square.
	maxThinkTime = 40 * time.Millisecond
)

// registers is the state of the model: the values of a few keys, or "" for an absent one.
type registers [3]string

func registerKey(i int) string {
	return fmt.Sprint(registerPrefix, i)
}

type operationKind string

const (
	readAll operationKind = "read" // reads all registers in one call
	put     operationKind = "put"
	swap    operationKind = "swap" // writes only if the register has the expected value
)

type input struct {
	kind     operationKind
	register int
	value    string // unique in the history
	expected string
}

type output struct {
	failed bool // the caller does not know the outcome
	wrote  bool
	read   registers
}

var registerModel = porcupine.Model{
	Init: func() any { return registers{} },
	Step: func(state, in, out any) (bool, any) { return stepModel(state.(registers), in.(input), out.(output)) },
}

func stepModel(state registers, in input, out output) (legal bool, next registers) {
	if in.kind == readAll {
		return out.read == state, state
	}

	// In etcd, an absent key does not equal any value.
	matches := in.expected != "" && state[in.register] == in.expected
	writes := in.kind == put || matches
	if writes {
		state[in.register] = in.value
	}
	return out.wrote == writes, state
}

// checkHistory calls the group with etcd's client until stop is closed, and then checks that the
// calls were linearizable.
func checkHistory(ctx context.Context, stop <-chan struct{}, dir string, group *etcdcluster.Cluster, l *ledger) error {
	client, err := group.Dial()
	if err != nil {
		return err
	}
	defer client.Close()

	history, err := recordHistory(ctx, stop, client, l)
	if err != nil {
		return fmt.Errorf("record a history: %w", err)
	}

	history, failures := resolveFailures(history, l)
	result, info := porcupine.CheckOperationsVerbose(registerModel, history, waitTimeout)
	if result != porcupine.Ok {
		err := fmt.Errorf("the result of Porcupine is %s; see history.html", result)
		return errors.Join(err, porcupine.VisualizePath(registerModel, info, filepath.Join(dir, "history.html")))
	}
	fmt.Printf("clientv3: %d calls are linearizable; %d calls failed\n", len(history), failures)
	return nil
}

func recordHistory(
	ctx context.Context, stop <-chan struct{}, client *clientv3.Client, l *ledger,
) ([]porcupine.Operation, error) {
	start, err := client.Get(ctx, registerPrefix)
	if err != nil {
		return nil, err
	}

	histories := make([][]porcupine.Operation, historyCallers)
	tasks, ctx := errgroup.WithContext(ctx)
	tasks.Go(func() error { return watchRegisters(ctx, client, start.Header.Revision, l) })
	tasks.Go(func() error {
		var callers sync.WaitGroup
		for id := range histories {
			callers.Go(func() { histories[id] = runCaller(ctx, stop, client, id, l) })
		}
		callers.Wait()

		if _, err := client.Put(ctx, registerKey(0), lastWrite); err != nil {
			return err
		}
		return l.awaitLastWrite(ctx)
	})

	err = tasks.Wait()
	return slices.Concat(histories...), err
}

// watchRegisters records the values that are written after a revision, up to the last write.
func watchRegisters(ctx context.Context, client *clientv3.Client, revision int64, l *ledger) error {
	for resp := range client.Watch(ctx, registerPrefix, clientv3.WithPrefix(), clientv3.WithRev(revision+1)) {
		if err := resp.Err(); err != nil {
			return fmt.Errorf("watch: %w", err)
		}

		for _, event := range resp.Events {
			if event.Kv.ModRevision < revision {
				return fmt.Errorf("watch: revision %d follows %d", event.Kv.ModRevision, revision)
			}
			revision = event.Kv.ModRevision
			l.observe(string(event.Kv.Value))
		}
		if l.hasObserved(lastWrite) {
			return nil
		}
	}
	return errors.New("the watch ended before the last write")
}

func runCaller(ctx context.Context, stop <-chan struct{}, kv clientv3.KV, id int, l *ledger) []porcupine.Operation {
	kinds := []operationKind{readAll, readAll, put, swap}
	var history []porcupine.Operation
	var lastRead registers

	for ctx.Err() == nil && pause(stop, rand.N(maxThinkTime)) {
		in := input{kind: kinds[rand.N(len(kinds))], register: rand.N(len(lastRead))}
		in.value = fmt.Sprintf("%d-%d", id, len(history))
		in.expected = lastRead[in.register]

		start := process.Now()
		out := perform(ctx, kv, in)
		history = append(history, porcupine.Operation{
			ClientId: id, Input: in, Output: out, Call: int64(start), Return: int64(process.Now()),
		})

		if out.wrote {
			l.acknowledge(in.value)
		}
		if in.kind == readAll {
			lastRead = out.read
		}
	}
	return history
}

func perform(ctx context.Context, kv clientv3.KV, in input) output {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	key := registerKey(in.register)
	switch in.kind {
	case put:
		_, err := kv.Put(ctx, key, in.value)
		return output{failed: err != nil, wrote: err == nil}

	case swap:
		isExpected := clientv3.Compare(clientv3.Value(key), "=", in.expected)
		resp, err := kv.Txn(ctx).If(isExpected).Then(clientv3.OpPut(key, in.value)).Commit()
		if err != nil {
			return output{failed: true}
		}
		return output{wrote: resp.Succeeded}

	default:
		resp, err := kv.Get(ctx, registerPrefix, clientv3.WithPrefix())
		if err != nil {
			return output{failed: true}
		}
		var out output
		for _, pair := range resp.Kvs {
			digit := pair.Key[len(registerPrefix)]
			out.read[digit-'0'] = string(pair.Value)
		}
		return out
	}
}

// resolveFailures takes the outcome of each failed call from the watch. A call with an event may
// have written at any time after its start. The others had no effect, and are dropped; if one did,
// a read of its value is illegal.
func resolveFailures(history []porcupine.Operation, l *ledger) (resolved []porcupine.Operation, failures int) {
	for _, op := range history {
		if op.Output.(output).failed {
			failures++
			if !l.hasObserved(op.Input.(input).value) {
				continue
			}
			op.Output = output{wrote: true}
			op.Return = math.MaxInt64
		}
		resolved = append(resolved, op)
	}
	return resolved, failures
}
