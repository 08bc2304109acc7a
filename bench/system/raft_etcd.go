package system

import (
	"context"
	"encoding/binary"
	"errors"
	"net/url"
	"path/filepath"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
	"go.uber.org/zap"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// etcdMember is an embedded etcd server with default settings, except that fsync is optional. The
// Counter service calls it in-process, without gRPC.
//
// Each Add is a compare-and-swap on the key's cached revision, retried on conflict, so it takes one
// consensus round as long as only one server writes. The value includes the request's padding, so
// that etcd replicates as many bytes as the other systems. Adds to the same key are serialized.
//
// The transport accepts no custom dialer, so peer traffic is counted only when a delay proxy is
// used.
type etcdMember struct {
	etcd   *embed.Etcd
	client *clientv3.Client
	proxy  *netfault.Proxy // nil without a delay
	nodes  int

	mu   sync.Mutex // guards keys
	keys map[string]*cachedKey
}

// cachedKey is the last known value and revision of a key.
type cachedKey struct {
	mu       sync.Mutex // held during an Add; guards the fields below
	value    int64
	revision int64 // modification revision; 0 if the key is assumed absent
}

const memberPrefix = "counter/"

func startEtcdMember(cfg serverConfig, app *adder, m *meter.Meter) (string, startNode, error) {
	return newEtcdMember(cfg, app, m, false)
}

func startEtcdMemberOnDisk(cfg serverConfig, app *adder, m *meter.Meter) (string, startNode, error) {
	return newEtcdMember(cfg, app, m, true)
}

func newEtcdMember(cfg serverConfig, app *adder, m *meter.Meter, fsync bool) (string, startNode, error) {
	listen, err := process.FreeAddr()
	if err != nil {
		return "", nil, err
	}
	addr := listen
	n := &etcdMember{keys: map[string]*cachedKey{}}
	if m.Delay > 0 {
		if n.proxy, err = m.StartProxy(listen); err != nil {
			return "", nil, err
		}
		addr = n.proxy.Addr()
	}
	return addr, func(ctx context.Context, self control.Peer, all []control.Peer) (_ consensusNode, err error) {
		n.nodes = len(all)
		c := embed.NewConfig()
		c.Name, c.Dir, c.UnsafeNoFsync = self.Name, filepath.Join(cfg.dir, self.Name), !fsync
		c.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewNop())
		at := func(addr string) []url.URL { return []url.URL{{Scheme: "http", Host: addr}} }
		c.ListenClientUrls, c.AdvertiseClientUrls = at("127.0.0.1:0"), at("127.0.0.1:0")
		c.ListenPeerUrls, c.AdvertisePeerUrls = at(listen), at(addr)
		if cfg.tight {
			c.ElectionMs = uint(TightElection.Milliseconds())
			c.TickMs = c.ElectionMs / 10
		}
		var cluster []string
		for _, p := range all {
			cluster = append(cluster, p.Name+"=http://"+p.Addr)
		}
		c.InitialCluster = strings.Join(cluster, ",")
		if n.etcd, err = embed.StartEtcd(c); err != nil {
			return nil, err
		}
		select {
		case <-n.etcd.Server.ReadyNotify():
			n.client = v3client.New(n.etcd.Server)
			return n, nil
		case err = <-n.etcd.Err():
		case <-n.etcd.Server.StopNotify():
			err = errors.New("etcd stopped during startup")
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
		n.etcd.Close()
		return nil, err
	}, nil
}

func (n *etcdMember) key(name string) *cachedKey {
	n.mu.Lock()
	defer n.mu.Unlock()
	k := n.keys[name]
	if k == nil {
		k = new(cachedKey)
		n.keys[name] = k
	}
	return k
}

func (n *etcdMember) add(ctx context.Context, r *counter.AddRequest) (int64, error) {
	if n.etcd.Server.Leader() != n.etcd.Server.MemberID() {
		return 0, errNotLeader // etcd would otherwise forward the transaction
	}
	name := memberPrefix + r.GetKey()
	k := n.key(name)
	k.mu.Lock()
	defer k.mu.Unlock()
	for {
		value := k.value + r.GetDelta()
		put := append(binary.BigEndian.AppendUint64(make([]byte, 0, valueSize+len(r.GetPadding())), uint64(value)),
			r.GetPadding()...)
		t, err := n.client.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(name), "=", k.revision)).
			Then(clientv3.OpPut(name, string(put))).
			Else(clientv3.OpGet(name)).
			Commit()
		switch {
		case err != nil:
			return 0, err
		case t.Succeeded:
			k.value = value
			k.revision = t.Header.GetRevision()
			return value, nil
		}
		k.value = 0
		k.revision = 0
		for _, kv := range t.Responses[0].GetResponseRange().GetKvs() {
			k.value = valueOf(kv.GetValue())
			k.revision = kv.GetModRevision()
		}
	}
}

func valueOf(b []byte) int64 { return int64(binary.BigEndian.Uint64(b[:valueSize])) }

func (n *etcdMember) status() control.GroupStatus {
	s := control.GroupStatus{IsLeader: n.etcd.Server.Leader() == n.etcd.Server.MemberID(), Epoch: n.etcd.Server.Term()}
	if s.IsLeader {
		s.Members = n.nodes
	}
	return s
}

// state summarizes this member's local store. Adds is the sum of the key versions, which count
// puts. History hashes each key's version, value and modification revision.
func (n *etcdMember) state() control.State {
	all, err := n.client.Get(context.Background(), memberPrefix, clientv3.WithPrefix(), clientv3.WithSerializable())
	if err != nil {
		return control.State{}
	}
	s := control.State{History: fnvOffset}
	for _, kv := range all.Kvs { // sorted by key
		s.Adds += uint64(kv.GetVersion())
		s.Sum += valueOf(kv.GetValue())
		for _, v := range []int64{kv.GetVersion(), valueOf(kv.GetValue()), kv.GetModRevision()} {
			s.History = fold(s.History, uint64(v))
		}
	}
	return s
}

// close skips the leadership transfer, which would take seconds because all members stop together.
func (n *etcdMember) close() {
	n.client.Close()
	n.etcd.Server.HardStop()
	if n.proxy != nil {
		n.proxy.Close()
	}
}
