package e2e

import (
	"context"
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
)

// txnRecorder records the first transaction that it forwards.
type txnRecorder struct {
	pb.KVClient
	first chan *pb.TxnRequest // capacity 1
}

func (r txnRecorder) Txn(ctx context.Context, in *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	select {
	case r.first <- in:
	default:
	}
	return r.KVClient.Txn(ctx, in, opts...)
}

// A hedged copy of a write may reach etcd after a later write, and must not revert it.
func TestEtcdIgnoresDelayedWrites(t *testing.T) {
	ctx := t.Context()
	addr := etcdproc.StartMembers(t, 1)[0].Addr()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	e := election.NewEtcd(dialEtcd(t, addr), "delayed")
	a := election.Member{Name: "a", Incarnation: 1}
	reg, err := e.Register(ctx, election.Replica{Member: a, Addr: "a:1", PeerAddr: "a:2"}, election.Member{})
	check(err)
	defer func() { check(reg.Close(ctx)) }()
	_, err = e.Create(ctx, election.Group{ID: 1, Protocol: 1, Level: "stable"}, reg)
	check(err)

	type write func(election.Election) error
	skip := func(skip bool) write {
		return func(e election.Election) error { return e.Skip(ctx, "call-42-9f3a61c0", skip) }
	}
	mark := func(n uint64) write {
		return func(e election.Election) error {
			return e.SetWatermark(ctx, election.Watermark{Member: a, OrderNum: n})
		}
	}
	apply := func(w write, e election.Election) {
		t.Helper()
		err := w(e)
		if election.IsUnknown(err) {
			err = w(e)
		}
		check(err)
	}
	repeatAfter := func(first, second write) election.State {
		t.Helper()
		client := dialEtcd(t, addr)
		kv := txnRecorder{clientv3.RetryKVClient(client), make(chan *pb.TxnRequest, 1)}
		client.KV = clientv3.NewKVFromKVClient(kv, client)
		apply(first, election.NewEtcd(client, "delayed"))
		apply(second, e)
		_, err := kv.Txn(ctx, <-kv.first)
		check(err)
		s, err := e.Read(ctx)
		check(err)
		return s
	}
	if s := repeatAfter(skip(true), skip(false)); len(s.Skipped) != 0 {
		t.Errorf("Skipped after a delayed skip = %v, want none", s.Skipped)
	}
	if s := repeatAfter(skip(false), skip(true)); len(s.Skipped) != 1 {
		t.Errorf("Skipped after a delayed undo = %v, want one entry", s.Skipped)
	}
	if s := repeatAfter(mark(1), mark(2)); s.Watermark.OrderNum != 2 {
		t.Errorf("watermark after a delayed write = %d, want 2", s.Watermark.OrderNum)
	}
	a.Incarnation++
	if err := mark(3)(e); !errors.Is(err, election.ErrNotInSync) && !election.IsUnknown(err) {
		t.Errorf("SetWatermark of another incarnation = %v, want ErrNotInSync", err)
	}
}
