package system

import (
	"context"
	"encoding/binary"
	"io"
	"math"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/shop"
)

// ordersSystems serve the Shop service. Their states count the writing calls in Adds.
var ordersSystems = []System{
	withWorkload(mainSystem("orders", deployment{journal: true}), Workload{Shop: true}),
	withWorkload(mainSystem("orders-ordinary", deployment{journal: true}), Workload{Shop: true, Ordinary: true}),
	withWorkload(mainSystem("orders-stock", deployment{journal: true, stock: true, windows: true}),
		Workload{Shop: true, Ordinary: true}),
	postgresSystem("orders-postgres", false),
	postgresSystem("orders-postgres-sql", true),
	withWorkload(productionRaft("orders-raft-memdb", startHashicorpOnDisk), Workload{Shop: true, hasMemDB: true}),
	withWorkload(productionRaft("orders-raft-maps", startHashicorpOnDisk), Workload{Shop: true}),
}

// The first byte of a log entry selects the method.
const (
	placeEntry byte = iota
	loadEntry
)

// raftShop implements the Shop service with hashicorp/raft. Clients call it only after the node has
// joined.
type raftShop struct {
	shop.UnimplementedShopServer
	server *consensusServer
}

func (s raftShop) node() *hashicorpShop { return (*s.server.node.Load()).(*hashicorpShop) }

// Place implements shop.ShopServer.
func (s raftShop) Place(_ context.Context, r *shop.PlaceRequest) (*shop.Receipt, error) {
	return s.node().submit(placeEntry, r)
}

// Load implements shop.ShopServer.
func (s raftShop) Load(_ context.Context, r *shop.LoadRequest) (*shop.Receipt, error) {
	return s.node().submit(loadEntry, r)
}

// Watch implements shop.ShopServer.
func (s raftShop) Watch(_ *shop.WatchRequest, stream shop.Shop_WatchServer) error {
	return s.node().rows.Watch(stream)
}

// hashicorpShop is a hashicorp/raft node whose state is a shop.
type hashicorpShop struct {
	*hashicorp
	rows     *shop.State
	schedule snapshotSchedule
}

func (n *hashicorp) startShop(
	c *raft.Config, self control.Peer, log raft.LogStore, store raft.StableStore, snapshots raft.SnapshotStore,
) (_ consensusNode, err error) {
	c.SnapshotThreshold = math.MaxUint64 // see snapshotSchedule
	c.MaxAppendEntries = YCSBWorkers
	node := &hashicorpShop{hashicorp: n, rows: shop.NewMaps(), schedule: newSnapshotSchedule(self, n.nodes)}
	if n.hasMemDB {
		node.rows = shop.NewMemDB()
	}
	n.raft, err = raft.NewRaft(c, node, log, store, snapshots, n.transport)
	return node, err
}

func (n *hashicorpShop) submit(method byte, r proto.Message) (*shop.Receipt, error) {
	entry, err := proto.MarshalOptions{}.MarshalAppend([]byte{method}, r)
	if err != nil {
		return nil, err
	}
	f := n.raft.Apply(entry, hashicorpTimeout)
	if err := f.Error(); err != nil {
		return nil, err
	}
	if err, failed := f.Response().(error); failed {
		return nil, err
	}
	return f.Response().(*shop.Receipt), nil
}

// Apply implements raft.FSM: it returns a receipt or an error.
func (n *hashicorpShop) Apply(l *raft.Log) any {
	defer n.countWrite()
	if n.schedule.add(len(l.Data), n.rows.Size()) {
		go n.raft.Snapshot() // waits for this goroutine, and logs a failure
	}

	if l.Data[0] == loadEntry {
		r := new(shop.LoadRequest)
		if err := proto.Unmarshal(l.Data[1:], r); err != nil {
			return err
		}
		return n.rows.Load(r)
	}

	r := new(shop.PlaceRequest)
	if err := proto.Unmarshal(l.Data[1:], r); err != nil {
		return err
	}
	return n.rows.Place(r)
}

// Snapshot implements raft.FSM.
func (n *hashicorpShop) Snapshot() (raft.FSMSnapshot, error) {
	writes := n.adder.state().Adds
	writeRows, err := n.rows.Snapshot()
	return hashicorpSnapshot(func(w io.Writer) error {
		if err := binary.Write(w, binary.BigEndian, writes); err != nil {
			return err
		}
		return writeRows(w)
	}), err
}

// Restore implements raft.FSM.
func (n *hashicorpShop) Restore(snapshot io.ReadCloser) error {
	defer snapshot.Close()
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := binary.Read(snapshot, binary.BigEndian, &n.summary.Adds); err != nil {
		return err
	}
	return n.rows.Restore(snapshot)
}
