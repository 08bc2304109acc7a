//go:build unix

package rollback

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/weekly"
)

const service = "billing"

// A release selects what a replica declares.
type release string

const (
	oldRelease release = "old"
	newRelease release = "new"
	// canaryRelease is newRelease, but leaves the work of weekly.Late pending.
	canaryRelease release = "canary"
)

// With these flags, the test binary is a replica.
var (
	releaseFlag = flag.String("release", "", "run a replica of this `release`")
	nameFlag    = flag.String("name", "", "the replica's `name`")
	shardFlag   = flag.String("shard", "", "the `name` of the replica's shard, unless it is in the first group")
	etcdFlag    = flag.String("etcd", "", "the `address` of etcd")
	dirFlag     = flag.String("dir", "", "the `directory` with the journals and the invoices")
)

func TestMain(m *testing.M) {
	flag.Parse()
	if *releaseFlag == "" {
		os.Exit(m.Run())
	}
	if err := runReplica(release(*releaseFlag)); err != nil {
		log.Fatal(err)
	}
}

// A command asks a replica for its status.
type command struct {
	HandOverTo string // if set, the replica first makes this one the primary
}

func (c command) String() string { return fmt.Sprintf("status after a handover to %q", c.HandOverTo) }

// A report answers a command.
type report struct{ Status replica.Status }

// runReplica serves until the standard input ends.
func runReplica(r release) error {
	clients, clientErr := net.Listen("tcp", "127.0.0.1:0")
	peers, peerErr := net.Listen("tcp", "127.0.0.1:0")
	j, diskErr := disk.Open(filepath.Join(*dirFlag, *nameFlag), disk.Sync)
	if err := errors.Join(clientErr, peerErr, diskErr); err != nil {
		return err
	}

	s := &weekly.Service{IsNew: r != oldRelease, FailsLate: r == canaryRelease, Delay: 100 * time.Millisecond,
		SendInvoice: sendInvoice}
	options := []replica.Option{replica.WithName(*nameFlag), replica.WithJournal(j), replica.WithOrdinaryHandlers(),
		replica.WithVersion(string(r)), replica.WithCompatibleVersions(""), replica.WithPeerListener(peers, nil, nil),
		replica.WithLogger(slog.New(slog.NewTextHandler(os.Stderr, nil)))}
	if *shardFlag != "" {
		options = append(options, replica.WithShard(*shardFlag))
	}
	p, err := replica.New(context.Background(), "etcd://"+*etcdFlag+"/"+service, replica.Tables(s.Declarations()...),
		options...)
	if err != nil {
		return err
	}
	server := grpc.NewServer(interceptor.ServerOptions(p)...)
	s.Register(p.Registrar(server))

	ctx, stop := context.WithCancel(context.Background())
	go func() {
		defer stop()
		handle := func(ctx context.Context, c command) (_ report, err error) {
			if c.HandOverTo != "" {
				err = p.Handover(ctx, c.HandOverTo)
			}
			return report{p.Status()}, err
		}
		_ = process.NewLink[command, report](os.Stdout).Serve(ctx, os.Stdin, handle) // any end stops the replica
	}()
	return errors.Join(p.Serve(ctx, server, clients), j.Close())
}

// invoicesFile has a line with the key and the idempotency key of each attempt of the task.
const invoicesFile = "invoices"

func sendInvoice(key, idempotencyKey string) error {
	file, err := os.OpenFile(filepath.Join(*dirFlag, invoicesFile), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(file, key, idempotencyKey)
	return errors.Join(err, file.Close())
}
