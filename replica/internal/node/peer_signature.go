package node

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/signature"
)

// senderReadInterval limits how often forged signatures can make a replica read the store.
const senderReadInterval = time.Second

var errUnknownSender = errors.New("the sender is not a known replica of this service")

// signingPeers implements signature.Peers.
type signingPeers struct {
	n        *Node
	nextRead atomic.Int64 // the earliest value of n.clock at which Locate reads the store again
}

// Locate implements signature.Peers. It returns the peer address of the replica that has signed a
// call. The revision is 0 if this replica has no view of the sender's group.
func (p *signingPeers) Locate(ctx context.Context, s signature.Sender) (string, error) {
	view := p.n.latestView(s.Group)
	if view.Revision == 0 && p.admitRead(s.Group) { // a drained shard still delivers its keyless calls
		ctx, cancel := context.WithTimeout(ctx, p.n.Timeouts().Step())
		defer cancel()
		var err error
		if view, err = p.n.config.Groups.Open(s.Group, election.Config{}).Read(ctx); err != nil {
			return "", err
		}
	}
	for _, r := range view.Addressable() {
		if r.Name == s.Replica {
			return r.PeerAddr, nil
		}
	}
	return "", errUnknownSender
}

// admitRead reports whether Locate may now read the record of a group that is not watched. The name
// comes from a signature that may be forged, so it must be that of a shard of this service, and the
// rate of reads is limited.
func (p *signingPeers) admitRead(group string) bool {
	if !strings.HasPrefix(group, p.n.config.Service+".") || election.ValidName(group) != nil {
		return false
	}
	now := p.n.clock()
	next := p.nextRead.Load()
	return int64(now) >= next && p.nextRead.CompareAndSwap(next, int64(now+senderReadInterval))
}

// FetchKey implements signature.Peers.
func (p *signingPeers) FetchKey(ctx context.Context, addr string) ([]byte, error) {
	in := p.n.current()
	if in == nil {
		return nil, ErrNotRunning
	}
	peer, err := in.peers.Client(addr)
	if err != nil {
		return nil, err
	}
	resp, err := peer.GetSigningKey(ctx, new(pb.GetSigningKeyRequest))
	return resp.GetKey(), err
}

// GetSigningKey implements pb.PeerServer.
func (p *peerServer) GetSigningKey(context.Context, *pb.GetSigningKeyRequest) (*pb.GetSigningKeyResponse, error) {
	return &pb.GetSigningKeyResponse{Key: p.n.app.Keyring.Secret()}, nil
}
