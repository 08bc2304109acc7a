package scenario

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// Both backups campaign, so one of them loses the election. The failed primary returns with an
// entry that it had not replicated.
func TestOrdinaryFailoverLogsNoErrorAndNoAdviceToDiscardData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log logRecorder
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Sync), log.option())
		c.Store().SetLatency(5 * time.Millisecond)
		conn := c.Dial("client")
		for range 3 {
			if _, err := add(t.Context(), conn, "x"); err != nil {
				t.Fatal(err)
			}
			old := c.Primary()
			toPeers := func(f func(simnet.Link)) {
				for i := range 3 {
					f(simnet.Link{From: fmt.Sprint("replica", old), To: fmt.Sprint("replica", i)})
				}
			}
			toPeers(c.Network().Partition)
			late := c.Dial(fmt.Sprint("client", old))
			opened := make(chan error, 1)
			go func() { _, err := add(t.Context(), late, "x"); opened <- err }()
			time.Sleep(100 * time.Millisecond)
			c.PowerCut(old)
			if err := <-opened; err != nil {
				t.Fatal(err)
			}
			toPeers(c.Network().Heal)
			c.Start(old)
			c.AwaitInSync(3)
			time.Sleep(time.Second)
		}
		log.want(t, "set aside")
		log.wantNone(t, "level=ERROR", "discard", "delete", "snapshot restore", "is stale")
	})
}

func TestCallersLearnThatOnlyQuarantinedReplicasRemain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 2, disks.Sync)
		d.add(time.Second, "Ann")
		d.PowerCut(0, 1)
		d.start(release{"1", "lowers"}, 0, 1)
		d.wantRefusal(0)
		for _, conn := range []*grpc.ClientConn{d.conn, d.Dial("without-session")} {
			d.conn = conn
			_, err := d.call("Add", "Bob")
			if err == nil || strings.Count(err.Error(), "quarantined") != 2 {
				t.Errorf("got error %v, want one that names both replicas as quarantined", err)
			}
		}
	})
}

// deniedStore rejects the credentials of its user, after the time that a login takes.
type deniedStore struct{ election.Election }

func (s deniedStore) Open(string, election.Config) election.Election { return s }

func (deniedStore) ListGroups(context.Context) ([]string, error) {
	return nil, election.ErrAccessDenied
}

func (deniedStore) Read(context.Context) (election.State, error) {
	time.Sleep(300 * time.Millisecond)
	return election.State{}, election.ErrAccessDenied
}

func (deniedStore) Watch(ctx context.Context) <-chan election.State {
	views := make(chan election.State)
	context.AfterFunc(ctx, func() { close(views) })
	return views
}

func TestCallersLearnThatTheStoreRejectsTheirCredentials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 1, registerCounter, understudytest.Logger(verbose),
			understudytest.ClientOptions(transport.WithStore(deniedStore{})))
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := add(ctx, c.Dial("client"), "x")
		if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "denied access") {
			t.Errorf("got error %v, want FailedPrecondition with the store's rejection", err)
		}
	})
}

// revokedBackend sends the record of a group without replicas, and then loses its access.
type revokedBackend struct{ election.Backend }

func (revokedBackend) Watch(ctx context.Context, send func(election.Contents), done func()) {
	send(election.Contents{Revision: 1})
	send(election.Contents{Err: election.ErrAccessDenied})
	context.AfterFunc(ctx, done)
}

type revokedStore struct{ deniedStore }

func (revokedStore) Open(string, election.Config) election.Election {
	return election.New(revokedBackend{})
}

func TestCallersLearnThatTheStoreHasRevokedTheirCredentials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, registerCounter, understudytest.Logger(verbose),
			understudytest.ClientOptions(transport.WithStore(revokedStore{})))
		_, err := add(t.Context(), c.Dial("client"), "x")
		wantOutcome(t, err, "denied access")
	})
}
