package services

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	"cloud.google.com/go/bigtable"
	"cloud.google.com/go/bigtable/apiv2/bigtablepb"
	"google.golang.org/api/option"

	"github.com/understudy-rpc/understudy/interceptor"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// createTable lets Google's clients dial their own connection pools, with one set of dial options.
//
//nolint:staticcheck // AdminClient is deprecated, but it is what existing programs use.
func createTable(t *testing.T, g *group) *bigtable.Table {
	opts := []option.ClientOption{option.WithEndpoint(g.clientTarget()), option.WithoutAuthentication()}
	for _, o := range append(interceptor.DialOptions(), plaintext) {
		opts = append(opts, option.WithGRPCDialOption(o))
	}
	admin, err := bigtable.NewAdminClient(t.Context(), "p", "i", opts...)
	check(t, err)
	defer admin.Close()
	check(t, admin.CreateTable(t.Context(), "t"))
	check(t, admin.CreateColumnFamily(t.Context(), "t", "f"))
	client, err := bigtable.NewClientWithConfig(t.Context(), "p", "i",
		bigtable.ClientConfig{MetricsProvider: bigtable.NoopMetricsProvider{}, DisableDirectAccess: true}, opts...)
	check(t, err)
	t.Cleanup(func() { _ = client.Close() })
	return client.Open("t")
}

func setCell(at bigtable.Timestamp, value string) *bigtable.Mutation {
	m := bigtable.NewMutation()
	m.Set("f", "c", at, []byte(value))
	return m
}

func (g *group) compareRows(verdict string) {
	g.t.Helper()
	g.compare(verdict, bigtablepb.Bigtable_ReadRows_FullMethodName,
		&bigtablepb.ReadRowsRequest{TableName: "projects/p/instances/i/tables/t"})
}

func TestBigtable(t *testing.T) {
	g := startGroup(t, "bigtable")
	table := createTable(t, g)
	keys := g.writeThroughFaults(func(ctx context.Context, worker int, key string) error {
		set := setCell(1000, key)
		switch worker {
		case 0:
			return table.Apply(ctx, key, set)
		case 1:
			errs, err := table.ApplyBulk(ctx, []string{key}, []*bigtable.Mutation{set})
			return errors.Join(append(errs, err)...)
		}
		return table.Apply(ctx, key, bigtable.NewCondMutation(bigtable.ColumnFilter("c"), setCell(1000, "twice"), set))
	})
	var stored []string
	check(t, table.ReadRows(t.Context(), bigtable.InfiniteRange(""), func(r bigtable.Row) bool {
		stored = append(stored, string(r["f"][0].Value))
		return true
	}, bigtable.ReverseScan()))
	wantKeys(t, stored, keys)
	g.compareRows(equal)
}

// bttest calls time.Now and has no hook to replace it.
func TestBigtableClockIsReported(t *testing.T) {
	g := startGroup(t, "bigtable")
	table := createTable(t, g)
	check(t, table.Apply(t.Context(), "row", setCell(bigtable.ServerTime, "")))
	for _, name := range slices.Sorted(maps.Keys(g.replicas)) { // each replay reads another time
		g.replace(name, true)
	}
	g.compareRows(different)

	// This method returns the timestamp, so a replay does not match.
	const method = bigtablepb.Bigtable_ReadModifyWriteRow_FullMethodName
	increment := bigtable.NewReadModifyWrite()
	increment.Increment("f", "n", 1)
	for range 10 {
		_, err := table.ApplyReadModifyWrite(t.Context(), "counter", increment)
		check(t, err)
	}
	var last uint64
	for range 2 { // until every donor's log has the calls
		for name := range g.replicas {
			last = g.await(name, func(s *pb.ReplicaStatus) bool { return s.GetExecuted() >= last }).GetExecuted()
		}
	}
	s := g.await(g.addReplica(), func(s *pb.ReplicaStatus) bool { return strings.Contains(s.JoinFailure, method) })
	t.Log(s.JoinFailure)
}
