// Command faulty is a service that gets into trouble on request, and its client. The tests of the
// status page run it.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/disk"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

var (
	etcd       = flag.String("etcd", "", "`host:port` of etcd")
	service    = flag.String("service", "", "`name` of the service")
	shard      = flag.String("shard", "", "`name` of the replica's shard")
	name       = flag.String("name", "a", "`name` of the replica")
	dir        = flag.String("dir", "", "`directory` of the journal; without one, the mode is development")
	archiveDir = flag.String("archive", "", "`directory` of the archive")
	quota      = flag.Int("quota", 64<<20, "state quota in `bytes`")
	inMemory   = flag.Bool("in-memory", false, "have no journal, although the mode is not development")
	timeout    = flag.Duration("failure-timeout", 0, "the group's failure timeout; 0 selects the default")
	migrate    = flag.Bool("migrate", false, "declare a migration that fails")
	version    = flag.String("version", "", "the service's `version`")
	compatible = flag.String("compatible", "", "a `version` that is compatible with it")
	repaired   = flag.String("repaired", "", "the task fails until this `file` exists")
)

type (
	text  = wrapperspb.StringValue
	empty = emptypb.Empty
)

var (
	accounts = understudy.NewTable[*text]("accounts")
	trades   = understudy.NewTopic[*pb.TopicCounter]("trades", "value", 100)
	reminder = understudy.NewTimer("reminder")
	webhook  = understudy.NewTask[*text, *empty]("webhook", time.Hour)
)

type wallet struct{ self *grpc.ClientConn }

var walletDesc = testservice.Describe("test.Wallet",
	testservice.Unary("Open", wallet.open).Key("value"), testservice.Unary("Store", wallet.store),
	testservice.Unary("Notify", wallet.notify), testservice.Unary("Remind", wallet.remind),
	testservice.Unary("Hold", wallet.hold).Key("value"), testservice.Unary("Trade", wallet.trade),
	testservice.Unary("Post", wallet.post), testservice.Unary("Refuse", wallet.refuse).OneWay())

// open stores the row of one name.
func (wallet) open(ctx context.Context, in *text) (*empty, error) {
	accounts.Put(ctx, understudy.Key(in.Value), in)
	return new(empty), nil
}

// store takes a JSON array of keys, each an array of names and integers. The value of each row is
// its index.
func (wallet) store(ctx context.Context, in *text) (*empty, error) {
	var keys [][]any
	if err := json.Unmarshal([]byte(in.Value), &keys); err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	for i, parts := range keys {
		for k, part := range parts {
			if n, ok := part.(float64); ok {
				parts[k] = int(n)
			}
		}
		accounts.Put(ctx, understudy.Key(parts...), wrapperspb.String(fmt.Sprint("row ", i)))
	}
	return new(empty), nil
}

// hold keeps the key of one name for seconds.
func (wallet) hold(ctx context.Context, _ *text) (*empty, error) {
	_, err := understudy.SideEffect(ctx, "wait", func(context.Context) ([]byte, error) {
		time.Sleep(8 * time.Second)
		return nil, nil
	})
	return new(empty), err
}

// trade appends an event under one name.
func (wallet) trade(ctx context.Context, in *text) (*empty, error) {
	trades.Append(ctx, understudy.Key(in.Value), new(pb.TopicCounter))
	return new(empty), nil
}

// notify starts a task that fails until its receiver is repaired.
func (wallet) notify(ctx context.Context, in *text) (*empty, error) {
	webhook.Start(ctx, understudy.Key(in.Value), in)
	return new(empty), nil
}

func failWebhook(context.Context, string, *text) (*empty, error) {
	if _, err := os.Stat(*repaired); err == nil {
		return new(empty), nil
	}
	return nil, errors.New("the receiver answered <h1>503</h1>")
}

// remind sets a timer that becomes a dead letter.
func (wallet) remind(ctx context.Context, in *text) (*empty, error) {
	reminder.Set(ctx, understudy.Key(in.Value), understudy.Now(ctx))
	return new(empty), nil
}

// failReminder is never retried, because two of its side effects have the same name.
func failReminder(ctx context.Context, _ understudy.Path) error {
	send := func(context.Context) ([]byte, error) { return nil, nil }
	for range 2 {
		if _, err := understudy.SideEffect(ctx, "send", send); err != nil {
			return err
		}
	}
	return errors.New("the reminder has failed")
}

// post makes a one-way call that becomes a dead letter.
func (w wallet) post(ctx context.Context, in *text) (*empty, error) {
	return new(empty), w.self.Invoke(ctx, "/test.Wallet/Refuse", in, new(empty))
}

func (wallet) refuse(context.Context, *text) (*empty, error) {
	return nil, status.Error(codes.InvalidArgument, "refused")
}

func failMigration(context.Context, understudy.Path, *text) error {
	return errors.New("the row has no currency")
}

func main() {
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	err := run(ctx, flag.Args())
	stop()
	if err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, args []string) error {
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	conn, err := grpc.NewClient("replicated://"+*etcd+"/"+*service, append(interceptor.DialOptions(), plaintext)...)
	if err != nil {
		return err
	}
	defer conn.Close()

	switch {
	case len(args) == 1 && args[0] == "serve":
		return serve(ctx, conn)
	case len(args) == 3 && args[0] == "call":
		return conn.Invoke(ctx, "/test.Wallet/"+args[1], wrapperspb.String(args[2]), new(empty))
	case len(args) == 4 && args[0] == "cede":
		return cede(ctx, args[1], args[2], args[3])
	}
	return errors.New("usage: faulty FLAGS (serve | call METHOD TEXT | cede PEER_ADDRESS FROM TO)")
}

func serve(ctx context.Context, self *grpc.ClientConn) error {
	declared := []understudy.Declaration{
		accounts, trades, reminder.Handle(failReminder), webhook.Handle(failWebhook, nil),
	}
	if *migrate {
		declared = append(declared, accounts.Migrate(understudy.NewMigration("currencies"), failMigration))
	}
	opts := []replica.Option{replica.WithName(*name), replica.WithStateQuota(*quota), replica.WithCallees(self)}
	if *shard != "" {
		opts = append(opts, replica.WithShard(*shard))
	}
	if *version != "" {
		opts = append(opts, replica.WithVersion(*version))
	}
	if *compatible != "" {
		opts = append(opts, replica.WithCompatibleVersions(*compatible))
	}
	if *timeout > 0 {
		opts = append(opts, replica.WithFailureTimeout(*timeout))
	}
	switch {
	case *inMemory:
		opts = append(opts, replica.WithoutBootstrap())
	case *dir == "":
		opts = append(opts, replica.WithDevelopment())
	default:
		j, err := openJournal()
		if err != nil {
			return err
		}
		opts = append(opts, replica.WithJournal(j), replica.WithoutBootstrap())
	}

	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	opts = append(opts, replica.WithDeterministic())
	r, err := replica.New(ctx, "etcd://"+*etcd+"/"+*service, replica.Tables(declared...), opts...)
	if err != nil {
		return err
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&walletDesc, wallet{self})
	return r.Serve(ctx, s, lis)
}

func openJournal() (journal.Journal, error) {
	j, err := disk.Open(*dir, disk.Sync)
	if err != nil || *archiveDir == "" {
		return j, err
	}
	store, err := archive.OpenDir(*archiveDir)
	if err != nil {
		return nil, err
	}
	return archive.Wrap(j, store)
}

// cede leaves a slot as a mover does that crashes after its first step.
func cede(ctx context.Context, peerAddr, from, to string) error {
	conn, err := grpc.NewClient(peerAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()

	admin := pb.NewAdminClient(conn)
	info, err := admin.GetShard(ctx, &pb.GetShardRequest{Group: from})
	if err != nil {
		return err
	}
	first := info.GetSlots()[0]
	_, err = admin.CedeSlots(ctx, &pb.CedeSlotsRequest{Group: from, To: to,
		Slots: []*pb.Slot{{Id: first.GetId(), Generation: first.GetGeneration() + 1}}})
	return err
}
