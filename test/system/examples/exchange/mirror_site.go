package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/exchange"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/journal/archive/mirror/postgres"
	"github.com/understudy-rpc/understudy/journal/archive/s3"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/harness/pgproc"
	"github.com/understudy-rpc/understudy/test/harness/s3proc"
)

// Other releases than these differ only in their version.
const (
	// migratingRelease copies each balance to the table opening.
	migratingRelease = "migrating"
	// renamingRelease follows it, and renames both fields of that table: a Level has the numbers
	// and the types of a Balance.
	renamingRelease = "renaming"
)

// serve runs the command "serve RELEASE ARGS": server.Main of the exchange in that release.
func serve() {
	release := os.Args[2]
	os.Args = slices.Delete(os.Args, 1, 3)
	if !slices.Contains(os.Args, "-journal") { // the site has set it for the replicas
		_ = os.Unsetenv("UNDERSTUDY_ETCD") // it cannot fail for a valid name
	}

	tables := exchange.Tables
	switch release {
	case migratingRelease:
		opening := understudy.NewTable[*pb.Balance]("opening")
		copyBalance := func(ctx context.Context, key understudy.Path, b *pb.Balance) error {
			opening.Put(ctx, key, b)
			return nil
		}
		tables = append(tables, opening, exchange.Balances.Migrate(understudy.NewMigration("open"), copyBalance))
	case renamingRelease:
		opening := understudy.NewTable[*pb.Level]("opening")
		copyBalance := func(ctx context.Context, key understudy.Path, b *pb.Balance) error {
			opening.Put(ctx, key, &pb.Level{Price: b.Available, Quantity: b.Reserved})
			return nil
		}
		tables = append(tables, opening, exchange.Balances.Migrate(understudy.NewMigration("open"), copyBalance))
	}

	register := func(s grpc.ServiceRegistrar) { pb.RegisterExchangeServer(s, fillableService{}) }
	server.Main("exchange", replica.Tables(tables...), register, server.WithOrdinaryHandlers(),
		server.WithReplicaOptions(replica.WithPrincipal(replica.Anonymous)),
		server.WithReplicaOptions(replica.WithVersion(release), replica.WithCompatibleVersions("1", migratingRelease)),
		server.WithArchive(s3.Open), server.WithMirror(postgres.Open))
}

// fillerAsset makes a deposit create as many rows as its amount.
const fillerAsset = "FILLER"

type fillableService struct{ exchange.Service }

func (s fillableService) Deposit(ctx context.Context, req *pb.DepositRequest) (*pb.Balance, error) {
	if req.Asset != fillerAsset {
		return s.Service.Deposit(ctx, req)
	}
	for i := range req.Amount {
		exchange.Balances.Put(ctx, understudy.Key(req.Account, i), &pb.Balance{Available: deposit + i, Reserved: i})
	}
	return new(pb.Balance), nil
}

// mirroredSite is a site with a bucket, a database and a mirror.
type mirroredSite struct {
	*site
	database *pgproc.Server
	sinkURL  string // the mirror's location of that database
	mirror   *process.Process
	load     *load // without subscribers
}

// withMirroredSite starts the bucket and the database with their files in dir, and calls f.
func withMirroredSite(ctx context.Context, dir string, f func(*mirroredSite) error) (err error) {
	bucket, err := s3proc.StartSeaweedFS(ctx, filepath.Join(dir, "bucket"))
	if err != nil {
		return err
	}
	defer bucket.Close()
	if err := bucket.Setenv(); err != nil {
		return err
	}

	s := new(mirroredSite)
	if s.database, err = pgproc.Start(ctx, filepath.Join(dir, "database")); err != nil {
		return err
	}
	defer s.database.Close()
	if s.site, err = newSite(filepath.Join(dir, "site")); err != nil {
		return err
	}
	s.release = "1"
	s.sinkURL = s.database.URL()

	if err = f(s); err != nil {
		for name, p := range s.replicas {
			fmt.Printf("the log of %s ends with:\n%s\n", name, p.Log())
		}
	}
	if s.mirror != nil {
		s.mirror.KillAndWait()
		if err != nil {
			fmt.Printf("the log of the mirror ends with:\n%s\n", s.mirror.Log())
		}
	}
	return errors.Join(err, s.destroy())
}

// startGroup starts the group, and connects the load.
func (s *mirroredSite) startGroup(ctx context.Context) error {
	if err := s.create(ctx); err != nil {
		return err
	}
	s.load = &load{observed: observations{Orders: map[uint64]order{}}}
	return s.connect(ctx)
}

// startAll starts the group and the mirror, and waits for the first filling.
func (s *mirroredSite) startAll(ctx context.Context) error {
	if err := s.startGroup(ctx); err != nil {
		return err
	}
	if err := s.startMirror(); err != nil {
		return err
	}
	return s.awaitSQL(ctx, "SELECT count(*) = 1 FROM understudy.resets")
}

// connect gives the load a new connection.
func (s *mirroredSite) connect(ctx context.Context) error {
	conn, err := s.dial()
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() }) // it fails only if it is repeated
	s.load.client = pb.NewExchangeClient(conn)
	return nil
}

func (s *mirroredSite) startMirror(args ...string) (err error) {
	s.mirror, err = s.start("mirror",
		append(args, "-archive", s.archive, "-mirror", s.sinkURL, "-monitoring", "off")...)
	return err
}

// awaitSQL waits until a query returns true.
func (s *mirroredSite) awaitSQL(ctx context.Context, query string) error {
	return awaitTrue(ctx, s.database, query)
}

func awaitTrue(ctx context.Context, database *pgproc.Server, query string) error {
	return await(ctx, func() error {
		out, err := database.Query(ctx, query)
		return errors.Join(err, demo.ErrorIf(out != "t", "%s: got %q", query, out))
	})
}

// awaitMirror waits until the mirror has the last order. The traders must have stopped.
func (s *mirroredSite) awaitMirror(ctx context.Context) error {
	return s.awaitSQL(ctx, s.lastOrderQuery())
}

// lastOrderQuery returns a query whose result is true once the database has the last order.
func (s *mirroredSite) lastOrderQuery() string {
	return fmt.Sprintf(`SELECT value >= %d FROM exchange."last-id"`, s.load.observed.Placed)
}

// awaitMirrorExit waits until the mirror has exited, and returns the last line of its log.
func (s *mirroredSite) awaitMirrorExit(ctx context.Context) (string, error) {
	err := await(ctx, func() error { return demo.ErrorIf(!s.mirror.Exited(), "the mirror is still running") })
	log := strings.TrimSpace(s.mirror.Log())
	return log[strings.LastIndex(log, "\n")+1:], err
}

// upgrade restarts each replica with another release, the primary last.
func (s *mirroredSite) upgrade(ctx context.Context, release string) error {
	st, err := awaitHealthy(ctx)
	if err != nil {
		return err
	}

	s.release = release
	backups := slices.DeleteFunc(slices.Clone(replicaNames), func(name string) bool { return name == st.Primary })
	for _, name := range append(backups, st.Primary) {
		if err := s.replicas[name].Terminate(); err != nil {
			return err
		}
		<-s.replicas[name].Done
		if err := s.startReplicas(name); err != nil {
			return err
		}
		if _, err := awaitHealthy(ctx); err != nil {
			return err
		}
	}
	return nil
}
