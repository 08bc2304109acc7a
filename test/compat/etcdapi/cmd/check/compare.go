package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"

	"github.com/google/go-cmp/cmp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/understudy-rpc/understudy/test/harness/etcdcluster"
)

// sameMeaning ignores only the identity of the server, the time that a lease has left, and the
// order of lists for which etcd defines none.
var sameMeaning = cmp.Options{
	protocmp.Transform(),
	protocmp.IgnoreFields(new(pb.ResponseHeader), "cluster_id", "member_id", "raft_term"),
	protocmp.IgnoreFields(new(pb.LeaseTimeToLiveResponse), "TTL"),
	protocmp.SortRepeatedFields(new(pb.LeaseTimeToLiveResponse), "keys"),
	protocmp.SortRepeatedFields(new(pb.LeaseLeasesResponse), "leases"),
}

// compareWithEtcd sends the same random requests to the group, which must be empty, and to a new
// etcd. Their responses, errors and events must be equal.
func compareWithEtcd(ctx context.Context, dir string, group *etcdcluster.Cluster) error {
	etcd, err := etcdcluster.StartEtcd(ctx, filepath.Join(dir, "etcd"), *etcdProgram, 1)
	if err != nil {
		return err
	}
	defer etcd.Stop()

	var sides []*side
	for _, cluster := range []*etcdcluster.Cluster{etcd, group} {
		s, err := openSide(ctx, cluster)
		if err != nil {
			return err
		}
		defer s.client.Close()
		sides = append(sides, s)
	}

	g := &generator{rand: rand.New(rand.NewPCG(*seed, 0))}
	events := 0
	refused := 0
	for i := range *requestCount {
		g.revision = sides[0].revision
		req := g.next()
		want, etcdErr := sides[0].send(ctx, req)
		got, groupErr := sides[1].send(ctx, req)
		if diff := cmp.Diff(want, got, sameMeaning); diff != "" {
			return fmt.Errorf("request %d, %s {%v} (-etcd +group):\n%s", i, req.method, req.message, diff)
		}
		if err := errors.Join(etcdErr, groupErr); err != nil {
			return err
		}

		events += len(want.Events)
		if want.Error != "" {
			refused++
		}
	}
	fmt.Printf("etcd: %d requests had the same results, with %d errors and %d events (-seed %d)\n",
		*requestCount, refused, events, *seed)
	return nil
}

// A side is one of the two compared systems.
type side struct {
	client   *clientv3.Client
	watch    clientv3.WatchChan // of all keys
	revision int64              // of the last event
}

func openSide(ctx context.Context, cluster *etcdcluster.Cluster) (*side, error) {
	client, err := cluster.Dial()
	if err != nil {
		return nil, err
	}
	watch := client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(2))
	return &side{client: client, watch: watch, revision: 1}, nil
}

// A result is all that a client can observe of one request.
type result struct {
	Response proto.Message
	Error    string
	Events   []*clientv3.Event
}

// send makes a call and waits for its events. It returns an error only if those do not arrive.
func (s *side) send(ctx context.Context, req request) (result, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	resp := proto.CloneOf(req.response)
	err := s.client.ActiveConnection().Invoke(ctx, req.method, req.message, resp, grpc.WaitForReady(true))
	if err != nil {
		return result{Error: err.Error()}, nil
	}

	r := result{Response: resp}
	for s.revision < resp.GetHeader().GetRevision() {
		select {
		case batch := <-s.watch:
			if len(batch.Events) == 0 {
				return r, errors.Join(errors.New("the watch has ended"), batch.Err())
			}
			r.Events = append(r.Events, batch.Events...)
			s.revision = r.Events[len(r.Events)-1].Kv.ModRevision
		case <-ctx.Done():
			return r, fmt.Errorf("no event follows revision %d: %w", s.revision, ctx.Err())
		}
	}
	return r, nil
}
