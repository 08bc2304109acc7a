//go:build unix

package etcdcompat

import (
	"context"
	"fmt"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// One client keeps its session through the loss of etcd, Reattach and a failover. If the new etcd
// has another address, the old one returns and the client stays connected to that.
func TestReattachAfterEtcdIsLost(t *testing.T) {
	for _, moved := range []bool{false, true} {
		t.Run(fmt.Sprint("moved=", moved), func(t *testing.T) {
			e := newEnv(t)
			old := e.startCluster(1)[0]
			var replicas []*replica.Replica
			var exits []<-chan error
			for _, name := range []string{"a", "b", "c"} {
				r, exit := e.serve(old.addr+"/g", name)
				e.check(r.Ready(e.ctx))
				replicas = append(replicas, r)
				exits = append(exits, exit)
			}
			call := e.connect(old.addr + "/g")
			call()
			store := election.NewEtcd(e.dial(old.addr), "g")
			before, err := store.Read(e.ctx)
			e.check(err)

			old.kill()
			if moved {
				addr := e.startCluster(1)[0].addr
				e.move(before.Replicas, addr)
				store = election.NewEtcd(e.dial(addr), "g")
			} else {
				old.dir = t.TempDir()
			}
			e.start(old)
			e.check(replicas[0].Reattach(e.ctx))
			call()

			crash, cancel := context.WithCancel(e.ctx)
			cancel()
			_ = replicas[0].Stop(crash)
			// Until it exits, the old primary could answer the next call.
			t.Logf("the old primary exited: %v", <-exits[0])
			call()
			after, err := store.Read(e.ctx)
			if err != nil || after.Group != before.Group || after.Epoch <= uint64(before.Revision) {
				t.Errorf("the record changed from %+v to %+v (%v)", before, after, err)
			}
		})
	}
}

func (e *env) move(replicas []election.Replica, etcd string) {
	for _, r := range replicas {
		conn, err := grpc.NewClient(r.PeerAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		e.check(err)
		req := &pb.SetEtcdEndpointsRequest{Group: "g", Endpoints: []string{etcd}}
		e.must(pb.NewAdminClient(conn).SetEtcdEndpoints(e.ctx, req))
		e.check(conn.Close())
	}
}
