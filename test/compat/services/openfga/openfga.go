// Package openfga replicates an unmodified OpenFGA server. Its handlers create random IDs and start
// goroutines, so only the primary runs them, and backups apply their writes to the memory store.
//
// Each of the five writing methods of its storage interface encodes its arguments, which include
// the IDs that the handler has chosen, and makes the change through understudy.RecordWrite. The
// memory store has no snapshots, so replicas join by log replay.
//
// In OpenFGA 1.23.0, some reads differ between replicas, as understudyctl compare reports. The
// memory store creates the change IDs of ReadChanges, so after a failover a continuation token can
// repeat or skip changes. Read, GetStore and ListStores return correct data, but other timestamps.
package openfga

import (
	"context"
	"encoding/json"
	"fmt"

	fgapb "github.com/openfga/api/proto/openfga/v1"
	"github.com/openfga/openfga/pkg/server"
	"github.com/openfga/openfga/pkg/storage"
	"github.com/openfga/openfga/pkg/storage/memory"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
)

// Options declares the read-only methods, and makes all others primary-only.
func Options() []replica.Option {
	const name = "openfga.v1.OpenFGAService"
	opts := []replica.Option{replica.WithPrimaryOnly(name)}
	for _, method := range []string{
		"Check", "BatchCheck", "Expand", "ListObjects", "StreamedListObjects", "ListUsers", "Read", "ReadChanges",
		"ReadAssertions", "ReadAuthorizationModel", "ReadAuthorizationModels", "GetStore", "ListStores",
	} {
		opts = append(opts, replica.WithReadOnly("/"+name+"/"+method))
	}
	return opts
}

// Register registers a new server with an empty memory store.
func Register(s grpc.ServiceRegistrar) {
	store := recordingStore{memory.New()}
	fgapb.RegisterOpenFGAServiceServer(s, &service{server.MustNewServerWithOpts(server.WithDatastore(store)), store})
}

type service struct {
	*server.Server
	store recordingStore
}

// ApplyWrite implements replica.WriteApplier. Outside a handler, the store records nothing.
func (s *service) ApplyWrite(encoded []byte) error {
	var w write
	if err := json.Unmarshal(encoded, &w); err != nil {
		return err
	}
	m, err := w.Change.UnmarshalNew()
	if err != nil {
		return err
	}
	ctx := context.Background()
	switch m := m.(type) {
	case *fgapb.Store:
		_, err = s.store.CreateStore(ctx, m)
		return err
	case *fgapb.DeleteStoreRequest:
		return s.store.DeleteStore(ctx, w.Store)
	case *fgapb.AuthorizationModel:
		return s.store.WriteAuthorizationModel(ctx, w.Store, m)
	case *fgapb.WriteAssertionsRequest:
		return s.store.WriteAssertions(ctx, w.Store, m.GetAuthorizationModelId(), m.GetAssertions())
	case *fgapb.WriteRequest:
		return s.store.Write(ctx, w.Store, m.GetDeletes().GetTupleKeys(), m.GetWrites().GetTupleKeys(),
			func(o *storage.TupleWriteOptions) { *o = w.Options })
	}
	return fmt.Errorf("unknown write %T", m)
}

// write holds the arguments of one writing method of the store.
type write struct {
	Store   string
	Options storage.TupleWriteOptions
	Change  *anypb.Any
}

func record(ctx context.Context, w write, m proto.Message, change func() error) (err error) {
	if w.Change, err = anypb.New(m); err != nil {
		return err
	}
	encoded, err := json.Marshal(w)
	if err != nil {
		return err
	}
	return understudy.RecordWrite(ctx, encoded, change)
}

// recordingStore overrides the five writing methods of OpenFGA's storage interface.
type recordingStore struct{ storage.OpenFGADatastore }

func (s recordingStore) CreateStore(ctx context.Context, m *fgapb.Store) (created *fgapb.Store, err error) {
	err = record(ctx, write{}, m, func() error {
		created, err = s.OpenFGADatastore.CreateStore(ctx, m)
		return err
	})
	return created, err
}

func (s recordingStore) DeleteStore(ctx context.Context, id string) error {
	m := new(fgapb.DeleteStoreRequest)
	return record(ctx, write{Store: id}, m, func() error { return s.OpenFGADatastore.DeleteStore(ctx, id) })
}

func (s recordingStore) WriteAuthorizationModel(ctx context.Context, id string, m *fgapb.AuthorizationModel) error {
	return record(ctx, write{Store: id}, m, func() error {
		return s.OpenFGADatastore.WriteAuthorizationModel(ctx, id, m)
	})
}

func (s recordingStore) WriteAssertions(ctx context.Context, id, model string, all []*fgapb.Assertion) error {
	m := &fgapb.WriteAssertionsRequest{AuthorizationModelId: model, Assertions: all}
	return record(ctx, write{Store: id}, m, func() error {
		return s.OpenFGADatastore.WriteAssertions(ctx, id, model, all)
	})
}

func (s recordingStore) Write(
	ctx context.Context, id string, deletes storage.Deletes, writes storage.Writes, opts ...storage.TupleWriteOption,
) error {
	m := &fgapb.WriteRequest{Deletes: &fgapb.WriteRequestDeletes{TupleKeys: deletes},
		Writes: &fgapb.WriteRequestWrites{TupleKeys: writes}}
	return record(ctx, write{Store: id, Options: storage.NewTupleWriteOptions(opts...)}, m, func() error {
		return s.OpenFGADatastore.Write(ctx, id, deletes, writes, opts...)
	})
}
