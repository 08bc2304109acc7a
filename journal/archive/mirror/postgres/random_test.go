//go:build postgres

package postgres

import (
	"context"
	"encoding/hex"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

var (
	seeds     = flag.Int("seeds", 3, "number of runs of TestRandomReleases")
	firstSeed = flag.Uint64("seed", rand.Uint64(), "seed of its first run")
)

var (
	errRowsDiffer    = errors.New("the rows differ from the group's")
	errAccessDiffers = errors.New("the administrator's objects have changed")
)

// Real groups and mirrors run in fake time, which stands still while the database works.
func TestRandomReleases(t *testing.T) {
	for i := range uint64(*seeds) {
		seed := *firstSeed + i
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { check(t, runRandom(t, seed, nil)) })
		})
	}
}

func TestOracleCatchesPlantedFaults(t *testing.T) {
	for want, fault := range map[error]plantedFault{
		// The columns follow the release, but the rows stay as an earlier release has written them.
		errRowsDiffer: func(_ *database, b *mirror.Batch) {
			b.Rewrite = false
			b.NoHistory = map[string]bool{"rows": true}
			b.Changes = slices.Values([]mirror.Change{{Table: "rows", Key: "absent"}})
		},
		errAccessDiffers: func(d *database, _ *mirror.Batch) {
			d.query(`ALTER TABLE SERVICE.rows DISABLE ROW LEVEL SECURITY`)
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			err := runRandom(t, 1, fault)
			if !errors.Is(err, want) {
				t.Errorf("got %v, want %v", err, want)
			}
			t.Log(err)
		})
	}
}

// A plantedFault runs before each rewrite.
type plantedFault func(*database, *mirror.Batch)

type faultySink struct {
	mirror.Sink
	run *randomRun
}

func (s faultySink) Commit(ctx context.Context, b mirror.Batch) error {
	if b.Rewrite && s.run.fault != nil {
		s.run.fault(s.run.database, &b)
	}
	return s.Sink.Commit(ctx, b)
}

// drawnRow lets a table have a dynamic row type. A starting replica or mirror reads the type from
// the zero value, which has the type of the release that was built last.
type drawnRow struct{ message protoreflect.Message }

var declaredType protoreflect.MessageType

func (r drawnRow) ProtoReflect() protoreflect.Message {
	if r.message == nil {
		return declaredType.Zero()
	}
	return r.message
}

// store executes the requests "KEY=HEX", which stores exactly those bytes, and "KEY", which
// deletes. All releases thus make the same writes.
type store struct {
	testpb.UnimplementedTestServiceServer
	rows    *understudy.Table[drawnRow]
	rowType protoreflect.MessageType
}

func (s store) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	key, digits, isPut := strings.Cut(req.Value, "=")
	if !isPut {
		s.rows.Delete(ctx, understudy.Path(key))
		return new(testpb.PingResponse), nil
	}

	encoded, err := hex.DecodeString(digits)
	row := s.rowType.New()
	row.SetUnknown(encoded)
	s.rows.Put(ctx, understudy.Path(key), drawnRow{row})
	return new(testpb.PingResponse), err
}

func (r modelRelease) build(t testing.TB) understudytest.Release {
	declaredType = r.rowType(t)
	s := store{rows: understudy.NewTable[drawnRow]("rows"), rowType: declaredType}
	unary := testpb.TestService_ServiceDesc
	unary.Streams = nil
	return understudytest.Release{Version: "1", Tables: []understudy.Declaration{s.rows},
		Register: func(g grpc.ServiceRegistrar) { g.RegisterService(&unary, s) }}
}

// randomRun is one run of the random test.
type randomRun struct {
	*database
	random   *rand.Rand
	fault    plantedFault
	releases []modelRelease
	shards   []*randomShard

	naming modelRelease // the release that a mirror has adopted last
	access string       // the first result of selectAccess
}

// randomShard is a group with a mirror, and what the database must have of it.
type randomShard struct {
	name       string
	cluster    *understudytest.Cluster
	client     testpb.TestServiceClient
	archive    archive.Store
	stopMirror func()

	deployed, mirrored modelRelease
	schema             string
	rows               map[string]modelRow
	history            []modelChange
}

type modelChange struct {
	key           string
	before, after map[string]string // see modelRelease.columns
}

const (
	grantAccess = `CREATE ROLE SERVICE; GRANT USAGE ON SCHEMA SERVICE, SERVICE_history TO SERVICE;
		GRANT SELECT (_key, a) ON SERVICE.rows TO SERVICE; GRANT SELECT ON SERVICE_history.rows TO SERVICE;
		ALTER TABLE SERVICE.rows ENABLE ROW LEVEL SECURITY; ALTER TABLE SERVICE_history.rows ENABLE ROW LEVEL SECURITY;
		CREATE POLICY own ON SERVICE.rows TO SERVICE USING (a = 1);
		CREATE POLICY own ON SERVICE_history.rows TO SERVICE USING (_names[1] = 'k0');
		CREATE INDEX ON SERVICE.rows (a); CREATE VIEW SERVICE.report AS TABLE SERVICE.rows`

	// selectAccess describes the tables, indexes and views, with their grants and policies.
	selectAccess = `SELECT c.oid, relacl, relrowsecurity,
		ARRAY(SELECT (attnum, attacl) FROM pg_attribute WHERE attrelid = c.oid AND attacl IS NOT NULL ORDER BY attnum),
		ARRAY(SELECT md5(p::text) FROM pg_policy p WHERE polrelid = c.oid)
		FROM pg_class c WHERE relnamespace IN ('SERVICE'::regnamespace, 'SERVICE_history'::regnamespace) ORDER BY 1`

	// settle is long enough for an upload and a poll.
	settle = 3 * time.Second
)

// runRandom makes random steps, and returns the first violation.
func runRandom(t *testing.T, seed uint64, fault plantedFault) error {
	first := modelRelease{state: "OPEN", inner: "n",
		fields: []modelField{{1, "a", "int64"}, {2, "b", "enum"}, {3, "c", "nested"}, {4, "d", "list"}}}
	r := &randomRun{database: newDatabase(t), random: rand.New(rand.NewPCG(seed, 0)), fault: fault,
		releases: []modelRelease{first}}
	r.addShard(t, first)
	r.query(grantAccess)
	r.access = r.query(selectAccess)

	const steps, maxShards = 60, 3
	for step := range steps {
		s := r.shards[r.random.IntN(len(r.shards))]
		earlier := r.releases[r.random.IntN(len(r.releases))]

		switch n := r.random.IntN(12); {
		case n < 3:
			next := r.releases[len(r.releases)-1]
			for range 1 + r.random.IntN(3) {
				next = next.draw(r.random)
			}
			r.releases = append(r.releases, next)
			r.deploy(s, next)
		case n < 4:
			r.deploy(s, earlier)
		case n < 7:
			r.restartMirror(s, s.deployed)
		case n < 8:
			r.restartMirror(s, s.mirrored)
		case n < 9 && len(r.shards) < maxShards:
			r.addShard(t, earlier)
		default:
			r.write(s)
		}

		if err := r.verify(); err != nil {
			return fmt.Errorf("step %d: %w", step, err)
		}
	}
	return nil
}

func (r *randomRun) addShard(t *testing.T, release modelRelease) {
	dir, err := archive.OpenDir(t.TempDir())
	check(t, err)
	s := &randomShard{name: fmt.Sprint("s", len(r.shards)), archive: dir, stopMirror: func() {}, deployed: release,
		rows: map[string]modelRow{}}
	r.shards = append(r.shards, s)

	disk := fakedisk.NewUnlimited(journal.Sync, 0)
	t.Cleanup(disk.Crash)
	var j *archive.Journal
	s.cluster = release.build(t).Start(t, 1, understudytest.EachReplica(func(string) []replica.Option {
		if j != nil {
			_ = j.Close() // the stopped replica may have closed it
		}
		j, err = archive.Wrap(disk.Open(), dir, archive.WithBaseInterval(time.Second))
		check(t, err)
		return []replica.Option{replica.WithJournal(j), replica.WithMinInSync(1)}
	}))
	s.client = testpb.NewTestServiceClient(s.cluster.Dial("client"))

	time.Sleep(settle)
	r.restartMirror(s, release)
}

// deploy upgrades the group, which then writes fields that its mirror may not know.
func (r *randomRun) deploy(s *randomShard, release modelRelease) {
	check(r.t, s.cluster.Deploy(bridgeRelease().build(r.t)))
	time.Sleep(settle)
	check(r.t, s.cluster.Deploy(release.build(r.t)))
	s.deployed = release
	r.write(s)
}

func (r *randomRun) restartMirror(s *randomShard, release modelRelease) {
	s.stopMirror()
	opened, err := Open("", r.service, s.name)
	check(r.t, err)
	discard := slog.New(slog.DiscardHandler)
	opened.(*sink).log = logs.New(nil)

	built := release.build(r.t)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		err := mirror.Run(ctx, s.archive, faultySink{opened, r}, s.cluster.Group(), replica.Tables(built.Tables...),
			built.Register, mirror.WithReplicaOptions(replica.WithVersion(built.Version)), mirror.WithLogger(discard),
			mirror.WithStatusHook(func(status mirror.Status) {
				if status.Err != nil {
					r.t.Logf("the mirror of %s is waiting: %v", s.name, status.Err)
				}
			}))
		if err := errors.Join(err, opened.(io.Closer).Close()); err != nil {
			r.t.Error(err)
		}
	})
	s.stopMirror = func() {
		cancel()
		running.Wait()
	}
	r.t.Cleanup(s.stopMirror)
	time.Sleep(settle)

	// A release may differ only in a type that no field uses, so the schema decides whether it is
	// new.
	schema := r.query(`SELECT schema FROM understudy.positions WHERE service = 'SERVICE' AND shard = '` + s.name + `'`)
	if schema != s.schema && fmt.Sprint(release) != fmt.Sprint(s.mirrored) {
		r.naming = release
	}
	s.schema = schema
	s.mirrored = release
}

func (r *randomRun) write(s *randomShard) {
	for range 1 + r.random.IntN(4) {
		key := fmt.Sprint("k", r.random.IntN(6))
		before := s.rows[key]
		row := modelRow{}
		for _, f := range s.deployed.fields {
			if n := r.random.IntN(3); n > 0 {
				row[f.number] = n
			}
		}

		request := fmt.Sprintf("%s=%x", key, row.encode())
		s.rows[key] = row
		if before != nil && r.random.IntN(4) == 0 {
			request = key
			delete(s.rows, key)
		}

		_, err := s.client.Ping(r.t.Context(), &testpb.PingRequest{Value: request})
		check(r.t, err)
		s.history = append(s.history, modelChange{key, s.mirrored.columns(before), s.mirrored.columns(s.rows[key])})
	}
	time.Sleep(settle)
}

// verify compares every column of the rows and of the history with the model.
func (r *randomRun) verify() error {
	synctest.Wait()
	if got := r.query(selectAccess); got != r.access {
		return fmt.Errorf("%w:\n%s\nwant\n%s", errAccessDiffers, got, r.access)
	}

	names := map[string]string{"_raw": "_raw"}
	catalog := r.query(`SELECT field || ':' || type, name FROM understudy.columns WHERE service = 'SERVICE'`)
	for line := range strings.FieldsSeq(catalog) {
		column, name, _ := strings.Cut(line, "|")
		names[column] = name
	}
	for _, f := range r.naming.fields {
		if names[f.column()] != f.name {
			return fmt.Errorf("the columns are %v, want the names of %v", names, r.naming)
		}
	}

	for _, s := range r.shards {
		if err := r.verifyShard(s, names); err != nil {
			return fmt.Errorf("shard %s with the columns %v: %w", s.name, names, err)
		}
	}

	resets := r.query(`SELECT count(*) FROM understudy.resets WHERE service = 'SERVICE'`)
	if resets != fmt.Sprint(len(r.shards)) {
		return fmt.Errorf("%d shards have had %s resets", len(r.shards), resets)
	}
	return nil
}

func (r *randomRun) verifyShard(s *randomShard, names map[string]string) error {
	columns := slices.Sorted(maps.Keys(names))
	var selectNew, selectOld string
	for _, column := range columns {
		selectNew += fmt.Sprintf(", coalesce(%q::text, 'NULL')", names[column])
		selectOld += fmt.Sprintf(", coalesce(%q::text, 'NULL')", "_old_"+names[column])
	}
	format := func(values map[string]string) (line string) {
		for _, column := range columns {
			value, ok := values[column]
			if !ok {
				value = "NULL"
			}
			line += "|" + value
		}
		return line
	}
	ofShard := " WHERE _shard = '" + s.name + "' "

	var rows []string
	for _, key := range slices.Sorted(maps.Keys(s.rows)) {
		rows = append(rows, key+format(s.mirrored.columns(s.rows[key])))
	}
	got := r.query("SELECT _key" + selectNew + " FROM SERVICE.rows" + ofShard + "ORDER BY _key")
	if want := strings.Join(rows, "\n"); got != want {
		return fmt.Errorf("%w:\n%s\nwant\n%s", errRowsDiffer, got, want)
	}

	var changes []string
	for _, c := range s.history {
		changes = append(changes, c.key+format(c.before)+format(c.after))
	}
	got = r.query("SELECT _key" + selectOld + selectNew + " FROM SERVICE_history.rows" + ofShard + "ORDER BY _id")
	if want := strings.Join(changes, "\n"); got != want {
		return fmt.Errorf("the history is\n%s\nwant\n%s", got, want)
	}
	return nil
}
