package services

import (
	"context"
	"strings"
	"testing"

	fgapb "github.com/openfga/api/proto/openfga/v1"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func TestOpenFGA(t *testing.T) {
	g := startGroup(t, "openfga")
	ctx := t.Context()
	c := fgapb.NewOpenFGAServiceClient(g.Dial(groupName)) // OpenFGA's SDKs use HTTP
	store, model := createStore(t, c)
	deleted, _ := createStore(t, c)
	_, err := c.DeleteStore(ctx, &fgapb.DeleteStoreRequest{StoreId: deleted})
	check(t, err)

	// Writing a tuple twice is an error, so the calls also detect duplicates.
	keys := g.writeThroughFaults(func(ctx context.Context, _ int, key string) error {
		_, err := c.Write(ctx, &fgapb.WriteRequest{StoreId: store, AuthorizationModelId: model,
			Writes: &fgapb.WriteRequestWrites{
				TupleKeys: []*fgapb.TupleKey{{User: "user:a", Relation: "viewer", Object: "doc:" + key}}}})
		return err
	})
	stream, err := c.StreamedListObjects(ctx,
		&fgapb.StreamedListObjectsRequest{StoreId: store, Type: "doc", Relation: "viewer", User: "user:a"})
	check(t, err)
	_, err = stream.Recv()
	check(t, err)
	wantKeys(t, readDocuments(t, c, store), keys)
	stores, err := c.ListStores(ctx, &fgapb.ListStoresRequest{})
	if all := stores.GetStores(); len(all) != 1 || all[0].GetId() != store {
		t.Errorf("ListStores: %v, %v", all, err)
	}
	assertions, err := c.ReadAssertions(ctx, &fgapb.ReadAssertionsRequest{StoreId: store, AuthorizationModelId: model})
	if len(assertions.GetAssertions()) != 1 {
		t.Errorf("ReadAssertions: %v, %v", assertions, err)
	}
	allowed := &fgapb.CheckRequest{StoreId: store,
		TupleKey: &fgapb.CheckRequestTupleKey{User: "user:a", Relation: "viewer", Object: "doc:" + keys[0]}}
	if resp, err := c.Check(ctx, allowed); !resp.GetAllowed() {
		t.Errorf("Check: %v, %v", resp, err)
	}

	const service = "/openfga.v1.OpenFGAService/"
	g.compare(equal, service+"Check", allowed)
	g.compare(equal, service+"ReadAuthorizationModels", &fgapb.ReadAuthorizationModelsRequest{StoreId: store})
	// The memory store creates timestamps and change IDs below the storage interface.
	g.compare(different, service+"ReadChanges", &fgapb.ReadChangesRequest{StoreId: store})
	g.compare(different, service+"Read", &fgapb.ReadRequest{StoreId: store})
	g.compare(different, service+"GetStore", &fgapb.GetStoreRequest{StoreId: store})
	g.compare(different, service+"ListStores", &fgapb.ListStoresRequest{})
}

// createStore creates a store with a model in which users view documents, and with one assertion.
func createStore(t *testing.T, c fgapb.OpenFGAServiceClient) (store, model string) {
	created, err := c.CreateStore(t.Context(), &fgapb.CreateStoreRequest{Name: "docs"})
	check(t, err)
	written, err := c.WriteAuthorizationModel(t.Context(), &fgapb.WriteAuthorizationModelRequest{
		StoreId: created.GetId(), SchemaVersion: "1.1",
		TypeDefinitions: []*fgapb.TypeDefinition{{Type: "user"}, {Type: "doc",
			Relations: map[string]*fgapb.Userset{"viewer": {Userset: &fgapb.Userset_This{}}},
			Metadata: &fgapb.Metadata{Relations: map[string]*fgapb.RelationMetadata{
				"viewer": {DirectlyRelatedUserTypes: []*fgapb.RelationReference{{Type: "user"}}}}}}}})
	check(t, err)
	store = created.GetId()
	model = written.GetAuthorizationModelId()
	_, err = c.WriteAssertions(t.Context(), &fgapb.WriteAssertionsRequest{StoreId: store, AuthorizationModelId: model,
		Assertions: []*fgapb.Assertion{
			{TupleKey: &fgapb.AssertionTupleKey{User: "user:b", Relation: "viewer", Object: "doc:secret"}}}})
	check(t, err)
	return store, model
}

func readDocuments(t *testing.T, c fgapb.OpenFGAServiceClient, store string) (keys []string) {
	for req := (&fgapb.ReadRequest{StoreId: store, PageSize: wrapperspb.Int32(100)}); ; {
		page, err := c.Read(t.Context(), req)
		check(t, err)
		for _, tuple := range page.GetTuples() {
			keys = append(keys, strings.TrimPrefix(tuple.GetKey().GetObject(), "doc:"))
		}
		req.ContinuationToken = page.GetContinuationToken()
		if req.ContinuationToken == "" {
			return keys
		}
	}
}
