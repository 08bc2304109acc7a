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
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The events of the service test.Bulletin have only a number in release 1. Release 2 adds a text.
type (
	oldBulletin = wrapperspb.UInt64Value
	newBulletin = pb.NewEpoch // Epoch is the number, and Primary the text
)

const bulletinPost, bulletinWatch = "/test.Bulletin/Post", "/test.Bulletin/Watch"

var (
	oldBulletins = understudy.NewTopic[*oldBulletin]("bulletins", "value", 1000)
	newBulletins = understudy.NewTopic[*newBulletin]("bulletins", "epoch", 1000)
	bulletinRows = understudy.NewTable[*newBulletin]("bulletins")
	addTexts     = understudy.NewMigration("add-texts")

	bulletinDesc = testservice.Describe("test.Bulletin",
		testservice.Unary("Post", bulletinService.post),
		testservice.Streaming[bulletinService, *feedItem, *newBulletin]("Watch", false, true,
			func(service bulletinService, s grpc.ServerStream) error {
				req := new(feedItem)
				if err := s.RecvMsg(req); err != nil {
					return err
				}
				return service.watch(req, s)
			}).ReadOnly())
)

type bulletinService interface {
	post(context.Context, *feedItem) (*oldBulletin, error)
	watch(*feedItem, grpc.ServerStream) error
}

type bulletinRelease1 struct{}

func (bulletinRelease1) post(ctx context.Context, req *feedItem) (*oldBulletin, error) {
	b := new(oldBulletin)
	oldBulletins.Append(ctx, understudy.Path(req.Name), b)
	return b, nil
}

func (bulletinRelease1) watch(req *feedItem, s grpc.ServerStream) error {
	return understudy.Follow(&grpc.GenericServerStream[feedItem, oldBulletin]{ServerStream: s},
		func(ctx context.Context, last *oldBulletin) (*oldBulletin, error) {
			return oldBulletins.Next(ctx, understudy.Path(req.Name), last.GetValue())
		})
}

type bulletinRelease2 struct{}

// post gives the event a TTL of Number seconds, unless that is 0.
func (bulletinRelease2) post(ctx context.Context, req *feedItem) (*oldBulletin, error) {
	b := new(newBulletin)
	if addTexts.Started(ctx) {
		b.Primary = "new" + req.DefaultValue
	}
	var opts []understudy.PutOption
	if req.Number > 0 {
		opts = append(opts, understudy.TTL(time.Duration(req.Number)*time.Second))
	}
	newBulletins.Append(ctx, understudy.Path(req.Name), b, opts...)
	return wrapperspb.UInt64(b.Epoch), nil
}

func (bulletinRelease2) watch(req *feedItem, s grpc.ServerStream) error {
	return understudy.Follow(&grpc.GenericServerStream[feedItem, newBulletin]{ServerStream: s},
		func(ctx context.Context, last *newBulletin) (*newBulletin, error) {
			return newBulletins.Next(ctx, understudy.Path(req.Name), last.GetEpoch())
		})
}

func addText(ctx context.Context, key understudy.Path, b *newBulletin) error {
	if b.Primary == "" {
		b.Primary = "converted"
		bulletinRows.Put(ctx, key, b)
	}
	return nil
}

func bulletinRelease(service bulletinService, declared ...understudy.Declaration) understudytest.Release {
	return understudytest.Release{Version: fmt.Sprintf("%T", service), Tables: declared,
		Options: []replica.Option{replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous),
			replica.WithKey(bulletinPost, "name"), replica.WithKey(bulletinWatch, "name")},
		Register: func(r grpc.ServiceRegistrar) {
			r.RegisterService(&bulletinDesc, service)
		}}
}

func secondBulletinRelease() understudytest.Release {
	return bulletinRelease(bulletinRelease2{}, newBulletins, bulletinRows.Migrate(addTexts, addText))
}

// postBulletin returns the number of the new event.
func (g *feedGroup) postBulletin(req *feedItem) int32 {
	g.t.Helper()
	b := new(oldBulletin)
	mustSucceed(g.t, g.conn.Invoke(g.t.Context(), bulletinPost, req, b))
	return int32(b.Value)
}

// wantBulletins is like wantUpTo for test.Bulletin. It returns the text of the last event.
func (s *subscriber) wantBulletins(last int32) (text string) {
	s.t.Helper()
	for ; s.last < last; s.last++ {
		b := new(newBulletin)
		if err := s.stream.RecvMsg(b); err != nil || b.Epoch != uint64(s.last+1) {
			s.t.Fatalf("received %d, %v; want %d", b.Epoch, err, s.last+1)
		}
		text = b.Primary
	}
	return text
}

func TestSubscribersOfATopicOutlastAnUpgrade(t *testing.T) {
	for name, tt := range map[string]struct {
		replicas int
		option   understudytest.Option
	}{
		"two replicas":    {2, understudytest.ReplicaOptions()},
		"disks":           {3, understudytest.Journals(journal.Sync)},
		"passive backups": {3, understudytest.ReplicaOptions(replica.WithPassive(replica.Cold))},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				first := bulletinRelease(bulletinRelease1{}, oldBulletins)
				second := secondBulletinRelease()
				c := first.Start(t, tt.replicas, tt.option, understudytest.Level(understudy.Stable),
					understudytest.Logger(verbose))
				g := &feedGroup{Cluster: c, t: t, conn: c.Dial("writer")}
				req := &feedItem{Name: "a"}
				s := g.subscribe(c.Dial("reader"), bulletinWatch, req)
				deploy := func(r understudytest.Release, i int) {
					g.postBulletin(req)
					mustSucceed(t, c.Deploy(r, i))
					s.wantBulletins(g.postBulletin(req))
				}
				deploy(second, 1)
				mustSucceed(t, c.Replica(0).Handover(t.Context(), c.Replica(1).Status().Name))
				deploy(first, 1)
				for i := range tt.replicas {
					deploy(second, i)
				}
				time.Sleep(10 * time.Second)
				if text := s.wantBulletins(g.postBulletin(req)); text != "new" {
					t.Errorf("an event of release 2 has the text %q", text)
				}
				if text := g.subscribe(g.conn, bulletinWatch, req).wantBulletins(1); text != "converted" {
					t.Errorf("an event of release 1 has the text %q", text)
				}
			})
		})
	}
}

func TestStalledSubscriberLearnsOfEventsThatExpireAtAnotherShard(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := secondBulletinRelease().Start(t, 0, understudytest.Level(understudy.Stable))
		a := c.AddShard("a", 1)
		b := c.AddShard("b", 1)
		c.InitShards()
		a.TakeKeys("k")
		g := &feedGroup{Cluster: c, t: t, conn: c.Dial("writer")}
		g.postBulletin(&feedItem{Name: "k", DefaultValue: strings.Repeat("x", wire.WindowSize)}) // fills the window
		s := g.subscribe(c.Dial("reader"), bulletinWatch, &feedItem{Name: "k"})
		time.Sleep(time.Second)
		g.postBulletin(&feedItem{Name: "k", Number: 5})
		g.postBulletin(&feedItem{Name: "k"})
		b.TakeKeys("k")
		time.Sleep(time.Minute)
		s.wantBulletins(1)
		s.wantEnd(codes.OutOfRange, "the kept range is 3 to 3")
	})
}
