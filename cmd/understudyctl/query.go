package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// statusQuery holds the flags that status, watch and history share.
type statusQuery struct {
	addresses []string
	expect    int
}

func (q *statusQuery) register(cmd *cobra.Command) {
	q.registerAddress(cmd)
	cmd.Flags().IntVar(&q.expect, "expect", 0, "report the group as degraded below `N` in-sync replicas")
}

func (q *statusQuery) registerAddress(cmd *cobra.Command) {
	cmd.Flags().StringSliceVar(&q.addresses, "address", nil,
		"peer `host:port` of one or more replicas, to find the group without etcd")
}

func (q *statusQuery) run(ctx context.Context, g *group) (s *groupStatus, err error) {
	if len(q.addresses) > 0 {
		s, err = g.collectByAddress(ctx, q.addresses)
	} else if s, err = g.collectStatus(ctx); err != nil && !errors.Is(err, errNoPrimary) {
		err = fmt.Errorf("%w; to query the replicas directly, pass a peer address in --address "+
			"(a service that runs alone with -dev supports only understudyctl call)", err)
	}
	if err == nil {
		s.expect(q.expect)
	}
	return s, err
}

// collectByAddress is like collectStatus, but uses the newest record that the replicas at addrs
// hold instead of etcd's. ctx must have a deadline.
func (g *group) collectByAddress(ctx context.Context, addrs []string) (*groupStatus, error) {
	deadline, _ := ctx.Deadline()
	seedCtx, cancel := context.WithTimeout(ctx, time.Until(deadline)/2) // one of them may hang
	defer cancel()
	responses := make([]*pb.StatusResponse, len(addrs))
	errs := make([]error, len(addrs))
	var wg sync.WaitGroup
	for i, addr := range addrs {
		seed := election.Replica{Member: election.Member{Name: "the replica"}, PeerAddr: addr}
		wg.Go(func() { responses[i], errs[i] = g.requestStatus(seedCtx, seed) })
	}
	wg.Wait()
	var newest *pb.GroupRecord
	reachedAt := map[string]string{}
	for i, resp := range responses {
		reachedAt[resp.GetReplica().GetName()] = addrs[i]
		if r := resp.GetRecord(); r.GetId() != 0 && r.GetRevision() > newest.GetRevision() {
			newest = r
		}
	}
	if newest == nil {
		return nil, errors.Join(errors.New("no replica returned the group's record"), errors.Join(errs...))
	}
	s := g.queryReplicas(ctx, decodeRecord(newest, reachedAt))
	s.lacksJournals = false // that record does not tell
	return s, nil
}

// decodeRecord converts a replica's copy of the record. Its registrations may have expired, so all
// count as unregistered. reachedAt overrides peer addresses by name, to support port forwarding.
func decodeRecord(record *pb.GroupRecord, reachedAt map[string]string) election.State {
	view := election.State{
		Group: election.Group{ID: record.Id, Level: record.Level, Protocol: record.Protocol,
			ClientProtocol: record.ClientProtocol},
		Epoch: record.Epoch, Primary: election.Member{Name: record.Primary},
	}
	for _, r := range record.Replicas {
		m := election.Member{Name: r.Name, Incarnation: r.Incarnation}
		view.Unregistered = append(view.Unregistered, election.Replica{Member: m, Addr: r.Addr,
			PeerAddr: cmp.Or(reachedAt[r.Name], r.PeerAddr), Versions: r.Versions, Protocol: r.Protocol})
		if r.InSync {
			view.InSync = append(view.InSync, m)
		}
		if r.Name == record.Primary {
			view.Versions = r.Versions
		}
	}
	return view
}
