package formats

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/tables"
)

// The targets of the operations on tasks.
const (
	keptTask = iota
	unkeptTask
	undeclaredTask
)

const keptFor = 20 * time.Second

// The request of a task is the script of its function done. Its name selects what run returns.
var tasks = []*understudy.Task[*script, *row]{
	understudy.NewTask[*script, *row]("kept/é", keptFor),
	understudy.NewTask[*script, *row]("unkept", understudy.UniqueKeys),
	understudy.NewTask[*script, *row]("undeclared task", understudy.UniqueKeys),
}

func (s *interpreter) taskDeclarations() []understudy.Declaration {
	return []understudy.Declaration{tasks[keptTask].Handle(runTask, s.endTask), tasks[unkeptTask].Handle(runTask, nil)}
}

func runTask(_ context.Context, idempotencyKey string, request *script) (*row, error) {
	switch request.GetName() {
	case "a/fails":
		return nil, status.Error(codes.PermissionDenied, "refused")
	case "a/too large":
		return &row{Data: make([]byte, tables.MaxTaskResult)}, nil
	case "a/nil":
		return nil, nil
	}
	return &row{Text: idempotencyKey}, nil
}

func (s *interpreter) endTask(ctx context.Context, key understudy.Path, request *script, result *row) error {
	rowTables[plainTable].Put(ctx, key, result)
	_, err := s.run(ctx, request)
	return err
}

func (h *handler) useTask(ctx context.Context, verb string, o *op) {
	task := tasks[o.GetTarget()]
	key := understudy.Path(o.GetKey())
	switch verb {
	case "start":
		task.Start(ctx, key, &script{Name: string(key), Ops: o.GetBody()})
	case "renamed":
		task.Start(ctx, key+h.taskSuffix, &script{Name: string(key), Ops: o.GetBody()})
	case "pending":
		h.note(task.IsPending(ctx, key))
	}
}

func runTasks(r *recorder) {
	start := func(key string, done ...*op) *op { return do("task.start", key, 0, done...) }
	pending := func(key string) *op { return do("task.pending", key, 0) }
	notes := r.write("a/notes")

	// Every kind of handler starts a task, and so does the function done.
	r.run(pending("a/1"), start("a/1", observe, pending("a/1"), pay, notes, start("a/2")), pending("a/1"))
	r.call("Global", onA(start("b/1", observe, r.write("c"))))
	r.call("Decide", onA(start("a/decided")))
	r.stream("Serve", onA(start("a/streamed"), send))
	r.run(at(unkeptTask, start("a/1")), start("a/nil"))

	// These starts fail.
	r.run(start("a/twice"), start("a/twice"))
	r.run(pay, start("a/1"))
	r.run(start("b/uncovered"))
	r.call("Global", onA(start("")))
	r.run(at(undeclaredTask, start("a/1")))
	r.run(at(undeclaredTask, pending("a/1")))
	r.run(start("a/rolled back"), failWith(codes.NotFound))

	// These attempts fail. A nested write makes a dead letter at once.
	r.run(start("a/fails"), start("a/too large"), start("a/done fails", failWith(codes.Unavailable)))
	r.run(start("a/dead", do("effect.call", "Run", 0), failWith(codes.NotFound)))
	r.run(start("a/uncovered", r.write("b")))
	r.run(start("a/above the quota", do("row.fill", "a/large", 2*smallQuota)))
	time.Sleep(time.Second)
	r.run(start("a/dead"))
	r.resolveDeadLetters(retryLetters)

	r.beginEdits()
	r.resolveDeadLetters(discardLetters)
	r.run(pending("a/dead"), start("a/dead"))
	r.run(at(unkeptTask, start("a/1")), start("a/3", notes))

	time.Sleep(2 * keptFor)
	r.run(start("a/1"), start("a/dead"))
}
