package mail

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/mail/mailpb"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const inbox = "projects/ada/mailboxes/inbox"

func start(t *testing.T) *understudytest.Cluster {
	return understudytest.New(t, 3, func(s grpc.ServiceRegistrar) { pb.RegisterMailServer(s, Service{}) },
		understudytest.Tables(Tables...),
		understudytest.ReplicaOptions(MethodOptions...),
		understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)),
		understudytest.ServerOptions(grpc.ChainUnaryInterceptor(UseRequestID)),
		understudytest.OrdinaryHandlers())
}

// dial connects a stock client to a backup.
func dial(c *understudytest.Cluster, host string) pb.MailClient {
	return pb.NewMailClient(c.DialStock(host, []int{(c.Primary() + 1) % 3}))
}

func send(t *testing.T, client pb.MailClient, req *pb.SendRequest) uint64 {
	t.Helper()
	letter, err := client.Send(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return letter.Id
}

func subscribe(t *testing.T, client pb.MailClient, credit uint32) pb.Mail_StreamingPullClient {
	t.Helper()
	stream, err := client.StreamingPull(t.Context())
	if err == nil {
		err = stream.Send(&pb.StreamingPullRequest{Mailbox: inbox, Credit: credit})
	}
	if err != nil {
		t.Fatal(err)
	}
	return stream
}

func wantLetter(t *testing.T, stream pb.Mail_StreamingPullClient, id uint64) {
	t.Helper()
	if letter, err := stream.Recv(); letter.GetId() != id {
		t.Fatalf("got %v, %v; want letter %d", letter, err, id)
	}
}

func TestRequestIDSendsOneLetter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t)
		req := &pb.SendRequest{Mailbox: inbox, RequestId: "9f1c"}
		first := send(t, dial(c, "first"), req)

		c.Kill(c.Primary())
		client := pb.NewMailClient(c.DialStock("retry", []int{0, 1, 2}))
		if retried := send(t, client, req); retried != first {
			t.Errorf("the retry has sent letter %d, want %d again", retried, first)
		}

		// A library client must send the ID as metadata too.
		library := pb.NewMailClient(c.Dial("library"))
		if _, err := library.Send(t.Context(), req); status.Code(err) != codes.PermissionDenied {
			t.Errorf("got %v, want PermissionDenied", err)
		}
		ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", req.RequestId)
		if letter, err := library.Send(ctx, req); letter.GetId() != first {
			t.Errorf("got %v, %v; want letter %d again", letter, err, first)
		}
	})
}

func TestPullEndsWithEmptyResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := dial(start(t), "client")

		began := time.Now()
		resp, err := client.Pull(t.Context(), &pb.PullRequest{Mailbox: inbox})
		if waited := time.Since(began); err != nil || resp.Letter != nil || waited < pullTimeout {
			t.Errorf("got %v, %v after %v; want an empty response after %v", resp, err, waited, pullTimeout)
		}
	})
}

// Every replica joins while the stream is open, so the last primary runs a resumed handler.
func TestStreamKeepsItsCreditOnNewReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t)
		client := pb.NewMailClient(c.Dial("client"))
		stream := subscribe(t, client, 2)
		wantLetter(t, stream, send(t, client, &pb.SendRequest{Mailbox: inbox}))

		for i := range 3 {
			c.Kill(i)
			c.Start(i)
			c.AwaitInSync(3)
		}
		wantLetter(t, stream, send(t, client, &pb.SendRequest{Mailbox: inbox}))

		last := send(t, client, &pb.SendRequest{Mailbox: inbox})
		time.Sleep(time.Second)
		resp, err := client.CountLetters(t.Context(), &pb.CountLettersRequest{Parent: "projects/ada"})
		if resp.GetCount() != 1 {
			t.Errorf("got %v, %v; want one letter that waits for credit", resp, err)
		}
		if err := stream.Send(&pb.StreamingPullRequest{Credit: 1}); err != nil {
			t.Fatal(err)
		}
		wantLetter(t, stream, last)
	})
}

func TestGroupGrowsToTwoShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t)
		client := dial(c, "client")
		stream := subscribe(t, client, 1)
		wantLetter(t, stream, send(t, client, &pb.SendRequest{Mailbox: inbox}))
		waiting := send(t, client, &pb.SendRequest{Mailbox: inbox})

		c.InitShards()
		c.AddShard("s2", 3).TakeKeys(understudy.ResourceKey(mailboxName, inbox))

		if _, err := stream.Recv(); status.Code(err) != codes.Aborted {
			t.Errorf("the stream of a moved project ended with %v, want Aborted", err)
		}
		wantLetter(t, subscribe(t, client, 1), waiting)
		for i := range 20 {
			project := fmt.Sprint("projects/p", i)
			send(t, client, &pb.SendRequest{Mailbox: project + "/mailboxes/a"})
			send(t, client, &pb.SendRequest{Mailbox: project + "/mailboxes/b"})
			resp, err := client.CountLetters(t.Context(), &pb.CountLettersRequest{Parent: project})
			if resp.GetCount() != 2 {
				t.Errorf("%s: got %v, %v; want 2 letters", project, resp, err)
			}
		}
	})
}
