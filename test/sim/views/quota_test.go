package views

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// An editor changes the charge with the ID in JsonName. It deletes one whose amount is 0.
type editor struct{}

const editorPrefix = "/test.Editor/"

var editorDescription = testservice.Describe("test.Editor",
	testservice.Unary("Edit", editor.edit).Key("name"),
	testservice.Unary("EditOnPrimary", editor.edit).Key("name"),
	testservice.Unary("EditAroundEffect", editor.editAroundEffect).Key("name"),
	testservice.Streaming[editor, *charge, *charge]("EditInStream", false, true, editor.editInStream).Key("name"))

func (editor) edit(ctx context.Context, c *charge) (*charge, error) {
	if key := understudy.Key(c.Name, c.JsonName); c.Number == 0 {
		charges.Delete(ctx, key)
	} else {
		charges.Put(ctx, key, c)
	}
	return new(charge), nil
}

// editAroundEffect is granted space for a row that grows no view, and then replaces that row.
func (e editor) editAroundEffect(ctx context.Context, c *charge) (*charge, error) {
	if row, exists := charges.Get(ctx, understudy.Key(c.Name, c.JsonName)); exists {
		charges.Put(ctx, understudy.Key(c.Name, c.JsonName), row)
	}
	_, err := understudy.SideEffect(ctx, "nothing", func(context.Context) ([]byte, error) { return nil, nil })
	if err != nil {
		return nil, err
	}
	return e.edit(ctx, c)
}

func (e editor) editInStream(stream grpc.ServerStream) error {
	c := new(charge)
	if err := stream.RecvMsg(c); err != nil {
		return err
	}
	reply, _ := e.edit(stream.Context(), c)
	return stream.SendMsg(reply)
}

// The amounts of a charge. Both have the same encoded size.
const (
	small = 1
	large = 2
)

// growingViews has each way in which a view can grow while its row keeps its size.
var growingViews = map[string]understudy.Declaration{
	"row joins": understudy.NewIndexFunc(charges, 0, func(_ understudy.Path, c *charge) (int32, bool) {
		return c.Number, c.Number == large
	}),
	"text grows": understudy.NewIndexFunc(charges, 1, func(_ understudy.Path, c *charge) (string, bool) {
		return strings.Repeat("x", 1000*int(c.Number-small)), true
	}),
	"group splits": understudy.NewSum(charges, 0, func(_ understudy.Path, c *charge) (string, int64, bool) {
		return strings.Repeat(c.JsonName, int(c.Number-small)), 0, true
	}),
}

func editorRelease(views ...understudy.Declaration) understudytest.Release {
	return understudytest.Release{Version: "1", Tables: append(views, charges),
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&editorDescription, editor{}) }}
}

// edit calls a method of the editor.
func (c client) edit(method string, id int, amount int32) error {
	ctx, cancel := context.WithTimeout(c.Context(), time.Minute)
	defer cancel()
	req := &charge{Name: "a", JsonName: strconv.Itoa(id), Number: amount}
	if method != "EditInStream" {
		return c.conn.Invoke(ctx, editorPrefix+method, req, new(charge))
	}

	stream, err := c.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, editorPrefix+method)
	if err != nil {
		return err
	}
	_ = stream.SendMsg(req) // RecvMsg returns any error
	_ = stream.CloseSend()
	return stream.RecvMsg(new(charge))
}

// smallQuota is the state quota of these tests, in bytes.
const smallQuota = 16 << 10

// startWithSmallQuota starts three replicas of r with journals.
func startWithSmallQuota(
	t *testing.T, r understudytest.Release, opts ...understudytest.Option,
) *understudytest.Cluster {
	return r.Start(t, 3, append(opts, understudytest.Journals(journal.Sync),
		understudytest.ReplicaOptions(replica.WithStateQuota(smallQuota)))...)
}

// stateSize returns the bytes that the primary's state costs in the quota.
func stateSize(g *understudytest.Cluster) int { return g.Replica(g.Primary()).Status().State.Bytes }

// fillMostOfTheQuota adds small charges with the IDs from 0, and returns their number.
func fillMostOfTheQuota(t *testing.T, g *understudytest.Cluster) (rows int) {
	c := client{t, g.Dial("filler")}
	defer c.conn.Close()
	for ; stateSize(g) < smallQuota*3/4; rows++ {
		must(t, c.edit("Edit", rows, small))
	}
	return rows
}

// wantUpdatesRefused makes one charge after another large, and checks that an update is refused
// before the state exceeds limit bytes.
func wantUpdatesRefused(t *testing.T, g *understudytest.Cluster, method string, rows, limit int) {
	t.Helper()
	c := client{t, g.Dial("updater")}
	defer c.conn.Close()

	var err error
	for id := 0; id < rows && err == nil; id++ {
		err = c.edit(method, id, large)
	}

	// After a side effect, a call waits for space instead, until its deadline.
	hasWaited := method == "EditAroundEffect" && status.Code(err) == codes.DeadlineExceeded
	isRefused := hasWaited || strings.Contains(status.Convert(err).Message(), "state quota exceeded")
	if !isRefused || stateSize(g) > limit {
		t.Fatalf("the updates ended with %v at %d bytes, want a refusal within %d", err, stateSize(g), limit)
	}
}

// One backup lacks the view. The cluster fails the test if a replica is quarantined.
func TestUpdatesCannotGrowAViewBeyondTheQuota(t *testing.T) {
	for name, view := range growingViews {
		for _, method := range []string{"Edit", "EditOnPrimary", "EditAroundEffect", "EditInStream", "ordinary"} {
			t.Run(name+"/"+method, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { testUpdatesAtTheQuota(t, view, method) })
			})
		}
	}
}

func testUpdatesAtTheQuota(t *testing.T, view understudy.Declaration, method string) {
	limit := smallQuota * 17 / 16
	var opts []understudytest.Option
	switch method {
	case "ordinary":
		method = "Edit"
		opts = append(opts, understudytest.OrdinaryHandlers())
	case "EditOnPrimary":
		opts = append(opts, understudytest.ReplicaOptions(replica.WithPrimaryOnly(editorPrefix+method)))
	case "EditAroundEffect":
		limit = smallQuota * 19 / 16 // writes after a side effect may use the reserve
	}

	g := startWithSmallQuota(t, editorRelease(view), opts...)
	must(t, g.Deploy(editorRelease(), (g.Primary()+1)%3))
	c := client{t, g.Dial("client")}

	rows := fillMostOfTheQuota(t, g)
	last := rows - 1
	wantUpdatesRefused(t, g, method, rows, limit)
	if method == "EditAroundEffect" {
		return
	}

	// A full group admits what does not grow it. A stream cannot ask, so it can only delete.
	for ; stateSize(g) < smallQuota; rows++ {
		must(t, c.edit("Edit", rows, small))
	}
	if err := c.edit(method, last, large); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("an update in a full group returned %v", err)
	}
	if method != "EditInStream" {
		must(t, c.edit(method, 0, large))
		must(t, c.edit(method, 0, small))
	}
	for id := range 10 {
		must(t, c.edit(method, id, 0))
	}

	g.PowerCut(0, 1, 2) // each replica replays the decisions
	must(t, g.Deploy(editorRelease(view)))
	must(t, g.Compare())
}

// A release turns ordinary handlers on and adds a view. Its replicas still execute the requests
// that a deterministic primary has logged, and must measure those as that primary did.
func TestOrdinaryReleaseMeasuresALoggedRequestLikeItsPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startWithSmallQuota(t, editorRelease())
		next := editorRelease(growingViews["row joins"])
		next.Options = []replica.Option{replica.WithOrdinaryHandlers()}
		must(t, g.Deploy(next, (g.Primary()+1)%3))

		c := client{t, g.Dial("client")}
		for id := 0; stateSize(g) < smallQuota; id++ {
			must(t, c.edit("Edit", id, small))
		}
		must(t, c.edit("Edit", 0, large))
		must(t, g.Compare())
	})
}

// The migration keeps the size of each row, so only the view could exceed the quota.
func TestMigrationCannotGrowAViewBeyondTheQuota(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		view := growingViews["text grows"]
		g := startWithSmallQuota(t, editorRelease(view))
		fillMostOfTheQuota(t, g)

		enlarge := func(ctx context.Context, key understudy.Path, c *charge) error {
			c.Number = large
			charges.Put(ctx, key, c)
			return nil
		}
		must(t, g.Deploy(editorRelease(view, charges.Migrate(understudy.NewMigration("enlarge"), enlarge))))
		time.Sleep(time.Minute) // of fake time, in which the primary tries the migration

		migration := g.Replica(g.Primary()).Status().Migrations[0]
		if !strings.Contains(migration.Blocked, "quota") || stateSize(g) > smallQuota {
			t.Errorf("the migration is %+v at %d bytes, want it to wait for space", migration, stateSize(g))
		}
	})
}
