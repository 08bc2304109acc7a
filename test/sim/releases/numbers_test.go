package releases

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These types have only strings, so they differ in nothing but their names and numbers.
var (
	original   = releaseOf[*errdetails.Help_Link]("original")                       // description = 1, url = 2
	renumbered = releaseOf[*errdetails.PreconditionFailure_Violation]("renumbered") // description = 3
	shortened  = releaseOf[*wrapperspb.StringValue]("shortened")                    // value = 1
	reusing    = releaseOf[*errdetails.LocalizedMessage]("reusing")                 // locale = 1, message = 2
)

func startOriginal(t *testing.T, opts ...understudytest.Option) *understudytest.Cluster {
	c := original.Start(t, 3, opts...)
	must(t, c.Dial("client").Invoke(t.Context(), service+"Put", &errdetails.Help_Link{Description: "a"}, new(empty)))
	return c
}

func wantRefused(t *testing.T, err error, cause string) {
	t.Helper()
	refusal, ok := errors.AsType[*replica.IncompatibleError](err)
	if !ok || refusal.Field != "table accounts" || !strings.Contains(err.Error(), cause) {
		t.Fatalf("got %v, want a refusal with %q", err, cause)
	}
}

func TestReleaseThatWouldMisreadRowsIsRefusedOnEveryWayIn(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]struct {
		current, next understudytest.Release
		cause         string
	}{
		"renumbered": {original, renumbered, "description from 1 to 3"},
		"reused":     {shortened, reusing, "the number of the removed url"},
	} {
		t.Run(name+"/join", func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startOriginal(t)
				must(t, c.Deploy(change.current))
				wantRefused(t, c.Deploy(change.next, (c.Primary()+1)%3), change.cause)
				must(t, c.Deploy(original))
			})
		})

		t.Run(name+"/journal and snapshot", func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startOriginal(t, understudytest.Journals(journal.Sync))
				must(t, c.Deploy(change.current))
				snapshot, err := c.SaveSnapshot()
				must(t, err)
				c.PowerCut(0, 1, 2)
				wantRefused(t, c.Deploy(change.next, 0), change.cause)
				must(t, c.Deploy(change.current))

				other := change.next.Start(t, 1, understudytest.Journals(journal.Sync))
				other.Kill(0)
				other.LoseDisk(0)
				err = other.RestoreSnapshot(0, snapshot)()
				if err == nil || !strings.Contains(err.Error(), change.cause) {
					t.Errorf("the restore has returned %v, want a refusal with %q", err, change.cause)
				}
			})
		})
	}
}

// A new shard has no record of its own against which its release could be checked.
func TestSlotsDoNotMoveToARenumberedShard(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		source := startOriginal(t)
		source.InitShards()
		target := source.AddShard("added", 0)
		must(t, target.Deploy(renumbered))
		target.Start(target.AddReplica())
		target.Primary()

		m := mover.New(mover.Config{Service: source.Group(), Store: source.Store(),
			Dial: func(r election.Replica) (*grpc.ClientConn, error) {
				return grpc.NewClient("passthrough:///"+r.PeerAddr,
					grpc.WithContextDialer(source.Network().Dialer("mover")),
					grpc.WithTransportCredentials(insecure.NewCredentials()))
			}})
		defer m.Close()
		err := m.Run(t.Context(), mover.Balance(), target.Group())
		if err == nil || !strings.Contains(err.Error(), "description from 1 to 3") {
			t.Errorf("the move has returned %v, want a refusal", err)
		}
	})
}
