package e2e

import (
	"context"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
)

// fullKV simulates an etcd that reaches its storage quota.
type fullKV struct {
	clientv3.KV
	fillOnNext, full bool // with fillOnNext, the next write commits but returns ErrNoSpace
}

func (kv *fullKV) Txn(ctx context.Context) clientv3.Txn { return &fullTxn{kv.KV.Txn(ctx), kv, false} }

type fullTxn struct {
	clientv3.Txn
	kv     *fullKV
	writes bool
}

func (t *fullTxn) If(cs ...clientv3.Cmp) clientv3.Txn { t.Txn.If(cs...); return t }
func (t *fullTxn) Then(ops ...clientv3.Op) clientv3.Txn {
	t.Txn.Then(ops...)
	t.writes = true
	return t
}
func (t *fullTxn) Else(ops ...clientv3.Op) clientv3.Txn { t.Txn.Else(ops...); return t }
func (t *fullTxn) Commit() (*clientv3.TxnResponse, error) {
	if !t.writes || !t.kv.fillOnNext && !t.kv.full {
		return t.Txn.Commit()
	}
	if t.kv.fillOnNext {
		t.kv.fillOnNext = false
		t.kv.full = true
		if _, err := t.Txn.Commit(); err != nil {
			return nil, err
		}
	}
	return nil, rpctypes.ErrNoSpace
}

// etcd commits the transaction that exceeds its quota, yet returns ErrNoSpace, so its outcome must
// be reported as unknown. Later transactions are definitely rejected.
func TestEtcdQuotaErrorHasUnknownOutcome(t *testing.T) {
	var addrs []string
	for _, node := range etcdproc.StartMembers(t, 3) { // several members, so that some lag
		addrs = append(addrs, node.Addr())
	}
	client := dialEtcd(t, addrs...)
	kv := &fullKV{KV: client.KV}
	client.KV = kv
	e := election.NewEtcd(client, "full")
	member := func(name string) election.Replica {
		return election.Replica{Member: election.Member{Name: name, Incarnation: 1}, Addr: name + ":1",
			PeerAddr: name + ":2"}
	}
	var first election.Registration
	for _, name := range []string{"c", "b", "a"} {
		var err error
		if first, err = e.Register(t.Context(), member(name), election.Member{}); err != nil {
			t.Fatal(err)
		}
		defer func(r election.Registration) { _ = r.Close(t.Context()) }(first)
	}
	epoch, err := e.Create(t.Context(), election.Group{ID: 1, Protocol: 1, Level: "stable"}, first)
	if err != nil {
		t.Fatal(err)
	}
	for range 100 {
		kv.fillOnNext = true
		err := e.AddInSync(t.Context(), epoch, member("b").Member)
		kv.full = false
		now, readErr := e.Read(t.Context())
		if readErr != nil || !now.IsInSync(member("b").Member) {
			t.Fatalf("InSync = %v, %v; want b included", now.InSync, readErr)
		}
		if !election.IsUnknown(err) {
			t.Fatalf("committed AddInSync = %v, want an unknown outcome", err)
		}
		if err := e.RemoveInSync(t.Context(), epoch, member("b").Member); err != nil {
			t.Fatal(err)
		}
	}
	kv.full = true
	if err := e.AddInSync(t.Context(), epoch, member("c").Member); err == nil || election.IsUnknown(err) {
		t.Errorf("rejected AddInSync = %v, want a definite failure", err)
	}
	now, err := e.Read(t.Context())
	if err != nil || now.IsInSync(member("c").Member) {
		t.Errorf("InSync = %v, %v; want c excluded", now.InSync, err)
	}
}
