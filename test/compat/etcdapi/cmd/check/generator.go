package main

import (
	"bytes"
	"math/rand/v2"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// A request is a unary call.
type request struct {
	method   string
	message  proto.Message
	response response // an empty message of the right type
}

type response interface {
	proto.Message
	GetHeader() *pb.ResponseHeader
}

// sampleKeys are sorted, and few, so that requests overlap. They have the bytes that the key of a
// row escapes or forbids, and one is too long for such a key.
var sampleKeys = []string{
	"\x00", "\x01", "k", "k\x00", "k\x00z", "k.~", "k/", "k/z", "k0", "k\xff", strings.Repeat("long", 300), "\xff",
}

var sampleValues = []string{"", "\x00", "one", "two"}

// A generator produces random requests, some of them invalid.
type generator struct {
	rand     *rand.Rand
	revision int64 // the store's current revision
}

func (g *generator) next() request {
	switch percent := g.rand.IntN(100); {
	case percent < 28:
		return request{pb.KV_Put_FullMethodName, g.anyPut(), new(pb.PutResponse)}
	case percent < 58:
		return request{pb.KV_Range_FullMethodName, g.anyRange(), new(pb.RangeResponse)}
	case percent < 85:
		return request{pb.KV_Txn_FullMethodName, g.txn(), new(pb.TxnResponse)}
	case percent < 89:
		return request{pb.KV_DeleteRange_FullMethodName, g.deleteRange(), new(pb.DeleteRangeResponse)}
	case percent < 90:
		req := &pb.CompactionRequest{Revision: g.nearbyRevision()}
		return request{pb.KV_Compact_FullMethodName, req, new(pb.CompactionResponse)}
	case percent < 95:
		req := &pb.LeaseGrantRequest{ID: g.leaseID(), TTL: 3600 + g.rand.Int64N(10)}
		return request{pb.Lease_LeaseGrant_FullMethodName, req, new(pb.LeaseGrantResponse)}
	case percent < 97:
		req := &pb.LeaseRevokeRequest{ID: g.leaseID()}
		return request{pb.Lease_LeaseRevoke_FullMethodName, req, new(pb.LeaseRevokeResponse)}
	case percent < 99:
		req := &pb.LeaseTimeToLiveRequest{ID: g.leaseID(), Keys: true}
		return request{pb.Lease_LeaseTimeToLive_FullMethodName, req, new(pb.LeaseTimeToLiveResponse)}
	default:
		return request{pb.Lease_LeaseLeases_FullMethodName, new(pb.LeaseLeasesRequest), new(pb.LeaseLeasesResponse)}
	}
}

func (g *generator) oneIn(n int) bool {
	return g.rand.IntN(n) == 0
}

func (g *generator) pick(samples []string) []byte {
	return []byte(samples[g.rand.IntN(len(samples))])
}

func (g *generator) rangeEnd() []byte {
	if g.oneIn(3) {
		return nil
	}
	return g.pick(sampleKeys)
}

func (g *generator) leaseID() int64 {
	return 1 + g.rand.Int64N(3)
}

// nearbyRevision returns a revision that may be compacted, or in the future.
func (g *generator) nearbyRevision() int64 {
	return max(1, g.revision+2-g.rand.Int64N(40))
}

func (g *generator) put() *pb.PutRequest {
	req := &pb.PutRequest{Key: g.pick(sampleKeys), Value: g.pick(sampleValues), PrevKv: g.oneIn(2)}
	if g.oneIn(3) {
		req.Lease = g.leaseID()
	}
	return req
}

// anyPut adds options that can fail. Transactions omit them, because the versions of etcd differ in
// which of several errors they report.
func (g *generator) anyPut() *pb.PutRequest {
	req := g.put()
	switch g.rand.IntN(20) {
	case 0:
		req.Key = nil
	case 1, 2:
		req.IgnoreLease = true
	case 3, 4:
		req.IgnoreValue = true
		req.Lease = 0
	}
	return req
}

func (g *generator) currentRange() *pb.RangeRequest {
	req := &pb.RangeRequest{
		Key:       g.pick(sampleKeys),
		RangeEnd:  g.rangeEnd(),
		Limit:     g.rand.Int64N(5),
		KeysOnly:  g.oneIn(5),
		CountOnly: g.oneIn(8),
	}
	if g.oneIn(3) {
		req.SortOrder = pb.RangeRequest_SortOrder(1 + g.rand.IntN(2))
		req.SortTarget = pb.RangeRequest_SortTarget(g.rand.IntN(5))

		// The order of ties is undefined. etcd's sort is stable only for up to six keys.
		const maxSorted = 6
		first := g.rand.IntN(len(sampleKeys) - maxSorted)
		req.Key = []byte(sampleKeys[first])
		req.RangeEnd = []byte(sampleKeys[first+maxSorted])
	}

	for _, bound := range []*int64{
		&req.MinModRevision, &req.MaxModRevision, &req.MinCreateRevision, &req.MaxCreateRevision,
	} {
		if g.oneIn(12) {
			*bound = g.nearbyRevision()
		}
	}
	return req
}

func (g *generator) anyRange() *pb.RangeRequest {
	req := g.currentRange()
	if g.oneIn(2) {
		req.Revision = g.nearbyRevision()
	}
	return req
}

func (g *generator) deleteRange() *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: g.pick(sampleKeys), RangeEnd: g.rangeEnd(), PrevKv: g.oneIn(2)}
}

func (g *generator) txn() *pb.TxnRequest {
	req := &pb.TxnRequest{Success: g.branch(), Failure: g.branch()}
	for range g.rand.IntN(3) {
		req.Compare = append(req.Compare, g.condition())
	}
	return req
}

func (g *generator) branch() []*pb.RequestOp {
	var branch []*pb.RequestOp
	for range g.rand.IntN(4) {
		branch = append(branch, g.operation())
	}
	if g.oneIn(6) {
		branch = append(branch, &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: g.txn()}})
	}
	return branch
}

func (g *generator) operation() *pb.RequestOp {
	if g.oneIn(6) {
		// When etcd looks for a key that is written twice, it misreads a range that has no end or
		// is empty.
		req := g.deleteRange()
		if bytes.Compare(req.RangeEnd, req.Key) <= 0 {
			req.RangeEnd = nil
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: req}}
	}
	if g.oneIn(2) {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: g.put()}}
	}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: g.currentRange()}}
}

func (g *generator) condition() *pb.Compare {
	c := &pb.Compare{
		Key:      g.pick(sampleKeys),
		RangeEnd: g.rangeEnd(),
		Result:   pb.Compare_CompareResult(g.rand.IntN(4)),
		Target:   pb.Compare_CompareTarget(g.rand.IntN(5)),
	}
	switch c.Target {
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: g.pick(sampleValues)}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: g.nearbyRevision()}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: g.nearbyRevision()}
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: g.rand.Int64N(4)}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: g.rand.Int64N(4)}
	}
	return c
}
