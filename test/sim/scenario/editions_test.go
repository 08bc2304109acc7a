package scenario

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/editionspb"
	"github.com/understudy-rpc/understudy/understudytest"
)

var (
	taskTable   = understudy.NewTable[*editionspb.Task]("tasks")
	tasksByRank = understudy.NewIndex(taskTable, 1, "owner.level.rank", "-due")
)

type taskService struct {
	editionspb.UnimplementedTasksServer
}

func (taskService) Put(ctx context.Context, task *editionspb.Task) (*editionspb.Task, error) {
	taskTable.Put(ctx, understudy.Path(task.GetOwner().GetTeam()+"/"+task.GetName()), task)
	return task, nil
}

func (taskService) List(req *editionspb.Task, stream grpc.ServerStreamingServer[editionspb.Task]) error {
	for _, task := range tasksByRank.Scan(stream.Context(), understudy.Path(req.GetOwner().GetTeam()),
		understudy.After(1)) {
		if err := stream.Send(task); err != nil {
			return err
		}
	}
	return nil
}

// newTask returns a task of the team "core" that sets every field. rank may be nil.
func newTask(name string, rank *int32, due int64) *editionspb.Task {
	level := editionspb.Owner_Level_builder{Rank: rank}.Build()
	owner := editionspb.Owner_builder{Team: new("core"), Level: level}.Build()
	reviewers := map[string]*editionspb.Owner{}
	for i := range 10 {
		reviewers[fmt.Sprint(i)] = owner
	}
	return editionspb.Task_builder{Name: &name, Owner: owner, Due: timestamppb.New(time.Unix(due, 0)),
		Reviewers: reviewers, Estimates: []int32{0, 8, 1}, Author: owner}.Build()
}

// The key and the index name fields inside DELIMITED messages.
func TestEditionsAndTheOpaqueAPIWork(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		register := func(s grpc.ServiceRegistrar) replica.Snapshotter {
			editionspb.RegisterTasksServer(s, taskService{})
			return nil
		}
		c := understudytest.New(t, 3, register, understudytest.Tables(taskTable, tasksByRank),
			understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous),
				replica.WithKey(editionspb.Tasks_Put_FullMethodName, "owner.team/name")))
		library := editionspb.NewTasksClient(c.Dial("library"))
		stock := editionspb.NewTasksClient(c.DialStock("stock", []int{1}))
		for _, task := range []*editionspb.Task{
			newTask("senior", new(int32(9)), 1), newTask("default", nil, 1), newTask("skipped", new(int32(0)), 1),
			newTask("early", new(int32(2)), 1), newTask("late", new(int32(2)), 2),
		} {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", task.GetName())
			for _, client := range []editionspb.TasksClient{stock, library} {
				if got, err := client.Put(ctx, task); err != nil || !proto.Equal(got, task) {
					t.Fatalf("Put() = %v, %v; want %v", got, err, task)
				}
			}
		}
		checkNoMismatch(t, c)
		wantOutcome(t, c.Compare(), "")

		c.Kill(0)
		stream, err := library.List(t.Context(), newTask("", nil, 0))
		wantOutcome(t, err, "")
		var names []string
		for {
			task, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				break
			}
			wantOutcome(t, err, "")
			names = append(names, task.GetName())
		}
		if got, want := strings.Join(names, " "), "late early default senior"; got != want {
			t.Errorf("List() = %s, want %s", got, want)
		}
	})
}

// understudyctl decodes rows with the descriptors in the schema record.
func TestEditionsSurviveTheSchemaRecord(t *testing.T) {
	t.Parallel()
	task := newTask("name", new(int32(7)), 1)
	row, err := proto.Marshal(task)
	wantOutcome(t, err, "")
	decoder, err := schema.NewDecoder(
		schema.Describe(map[string]protoreflect.MessageType{"tasks": task.ProtoReflect().Type()}))
	wantOutcome(t, err, "")
	rowType, err := decoder.Type("tasks")
	wantOutcome(t, err, "")
	decoded := rowType.New().Interface()
	wantOutcome(t, proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(row, decoded), "")
	if got, want := proto.Size(decoded), len(row); got != want {
		t.Errorf("the stored descriptors cover %d of the row's %d bytes: %v", got, want, decoded)
	}
}
