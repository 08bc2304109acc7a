package formats

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
)

// A handler executes one script. It notes every result of the library, and returns or sends the
// notes, so that another result changes its output.
type handler struct {
	*interpreter
	stream   grpc.ServerStream // nil in a unary call
	progress *script           // the operations that have not ended, and the notes
	lastRead *row
}

func userOf(ctx context.Context) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, "user"), "")
}

func millis(o *op) time.Duration { return time.Duration(o.GetN()) * time.Millisecond }

func (h *handler) note(values ...any) {
	h.progress.Notes = fmt.Appendln(h.progress.GetNotes(), values...)
}

func (h *handler) noteRow(key string, r *row) {
	h.note(key, r != nil, crc32.ChecksumIEEE(encode(r)))
}

// noteError omits the text, which any release may change.
func (h *handler) noteError(err error) {
	h.note(uint32(status.Code(err)))
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			h.note(info.GetDomain(), info.GetReason(), info.GetMetadata())
		}
	}
}

func (h *handler) noteTime(at time.Time, ok bool) { h.note(at.UnixMicro(), at.Location(), ok) }

// runScript removes each operation after it has ended, so that a resumed stream repeats the one in
// which it was blocked.
func (h *handler) runScript(ctx context.Context) error {
	for len(h.progress.GetOps()) > 0 {
		if err := h.execute(ctx, h.progress.GetOps()[0]); err != nil {
			return err
		}
		h.progress.Ops = h.progress.GetOps()[1:]
	}
	return nil
}

func (h *handler) executeBody(ctx context.Context, o *op) {
	for _, inner := range o.GetBody() {
		h.noteError(h.execute(ctx, inner))
	}
}

// execute returns the error with which the handler must end, if any.
func (h *handler) execute(ctx context.Context, o *op) error {
	family, verb, _ := strings.Cut(o.GetName(), ".")
	switch family {
	case "row":
		h.useRow(ctx, verb, o)
	case "own":
		h.useOwnState(ctx, verb, o)
	case "scan":
		h.scan(ctx, verb, o)
	case "view":
		h.useView(ctx, verb, o)
	case "timer":
		h.useTimer(ctx, verb, o)
	case "task":
		h.useTask(ctx, verb, o)
	case "topic":
		h.useTopic(ctx, verb, o)
	case "turn":
		h.useTurn(ctx, verb, o)
	case "effect":
		h.perform(ctx, verb, o)
	case "stream":
		h.useStream(ctx, verb, o)
	case "fail":
		return h.fail(ctx, verb, o)
	case "block": // lets one goroutine execute several operations
		h.executeBody(ctx, o)
	}
	return nil
}

func (h *handler) useRow(ctx context.Context, verb string, o *op) {
	table := rowTables[o.GetTarget()]
	key := string(o.GetKey())
	switch verb {
	case "put":
		table.Put(ctx, understudy.Path(key), o.GetRow())
	case "fill":
		table.Put(ctx, understudy.Path(key), &row{Data: make([]byte, o.GetN())})
	case "nest": // the row has n levels
		table.Put(ctx, understudy.Path(key), nest(int(o.GetN())-1, func(inner *row) *row { return &row{Child: inner} }))
	case "groups":
		table.Put(ctx, understudy.Path(key), nestGroups(int(o.GetN())))
	case "notes":
		table.Put(ctx, understudy.Path(key), &row{Number: uint64(crc32.ChecksumIEEE(h.progress.GetNotes()))})
	case "ttl":
		table.Put(ctx, understudy.Path(key), o.GetRow(), understudy.KeepTTL(), understudy.TTL(millis(o)))
	case "ttl-ns":
		table.Put(ctx, understudy.Path(key), o.GetRow(), understudy.TTL(time.Duration(o.GetN())))
	case "keep":
		table.Put(ctx, understudy.Path(key), o.GetRow(), understudy.KeepTTL())
	case "copy":
		rowTables[oddTable].Put(ctx, understudy.Path(key), o.GetRow(), table.TTLOf(ctx, understudy.Path(key)))
	case "delete":
		table.Delete(ctx, understudy.Path(key))
	case "expiry":
		h.noteTime(table.Expiry(ctx, understudy.Path(key)))
	case "get":
		r, found := table.Get(ctx, understudy.Path(key))
		h.lastRead = r
		h.note(found)
		h.noteRow(key, r)
	case "migration":
		h.note(setFlags.Started(ctx), setFlags.Done(ctx))
	}
}

// nestGroups returns a row whose children are encoded as groups, like the delimited messages of
// editions.
func nestGroups(depth int) *row {
	r := new(row)
	child := r.ProtoReflect().Descriptor().Fields().ByName("child").Number()
	r.ProtoReflect().SetUnknown(slices.Concat(
		slices.Repeat(protowire.AppendTag(nil, child, protowire.StartGroupType), depth),
		slices.Repeat(protowire.AppendTag(nil, child, protowire.EndGroupType), depth)))
	return r
}

func (h *handler) useOwnState(ctx context.Context, verb string, o *op) {
	key := strconv.Quote(string(o.GetKey()))
	switch verb {
	case "put":
		h.own.Entries[key] = &row{Number: uint64(crc32.ChecksumIEEE(h.progress.GetNotes()))}
	case "delete":
		delete(h.own.GetEntries(), key)
	case "env":
		random := make([]byte, 5)
		_, err := h.env.Read(random)
		h.noteError(err)
		h.note(random, h.env.Now().UnixMicro())
	case "record":
		h.noteError(understudy.RecordWrite(ctx, o.GetKey(), func() error { return h.ApplyWrite(o.GetKey()) }))
	}
}

func (h *handler) exists(ctx context.Context, o *op) bool {
	if h.own != nil {
		return h.own.GetEntries()[strconv.Quote(string(o.GetKey()))] != nil
	}
	_, found := rowTables[plainTable].Get(ctx, understudy.Path(o.GetKey()))
	return found
}

// scan reads at most n rows, unless n is 0. The body has the options, and what to do at each row.
func (h *handler) scan(ctx context.Context, verb string, o *op) {
	key := string(o.GetKey())
	left := o.GetN()
	visit := func(key understudy.Path, r *row) bool {
		h.noteRow(string(key), r)
		h.executeBody(ctx, o)
		left--
		return left != 0
	}

	switch verb {
	case "table":
		rowTables[o.GetTarget()].Scan(ctx, understudy.Path(key), scanOptions(o, nil)...)(visit)
	case "index":
		x := indexes[o.GetTarget()]
		x.Scan(ctx, understudy.Path(key), scanOptions(o, x.fields)...)(visit)
	case "keys":
		x := indexes[o.GetTarget()]
		h.note(slices.Collect(x.ScanKeys(ctx, understudy.Path(key), scanOptions(o, x.fields)...)))
	case "clear":
		table := rowTables[o.GetTarget()]
		for found := range table.ScanKeys(ctx, understudy.Path(key), scanOptions(o, nil)...) {
			table.Delete(ctx, found)
			if !visit(found, nil) {
				break
			}
		}
	}
}

// scanOptions returns the options in the body of a scan. Each has n values: the fields of its row,
// and then its key.
func scanOptions(scan *op, fields []string) (options []understudy.ScanOption) {
	for _, o := range scan.GetBody() {
		verb, isOption := strings.CutPrefix(o.GetName(), "option.")
		if !isOption {
			continue
		}

		var values []any
		for i := range int(o.GetN()) {
			if i < len(fields) {
				values = append(values, fieldValue(o.GetRow(), fields[i]))
			} else {
				values = append(values, string(o.GetKey()))
			}
		}

		switch verb {
		case "equal":
			options = append(options, understudy.Equal(values...))
			fields = fields[min(len(values), len(fields)):]
		case "after":
			options = append(options, understudy.After(values...))
		case "before":
			options = append(options, understudy.Before(values...))
		case "reverse":
			options = append(options, understudy.Reverse())
		case "typed": // a value that may have another type than the field
			all := []any{1, -1, uint(1), 1.5, "a", time.Second, time.Unix(1, 0), o.GetRow().GetColor()}
			options = append(options, understudy.After(all[o.GetTarget()]))
		}
	}
	return options
}

func fieldValue(r *row, path string) any {
	v := protoreflect.ValueOfMessage(r.ProtoReflect())
	for name := range strings.SplitSeq(strings.TrimPrefix(path, "-"), ".") {
		v = v.Message().Get(v.Message().Descriptor().Fields().ByName(protoreflect.Name(name)))
	}
	if m, ok := v.Interface().(protoreflect.Message); ok {
		return m.Interface()
	}
	return v.Interface()
}

func (h *handler) useTimer(ctx context.Context, verb string, o *op) {
	timer := timers[o.GetTarget()]
	key := string(o.GetKey())
	switch verb {
	case "set":
		timer.Set(ctx, understudy.Path(key), understudy.Now(ctx).Add(millis(o)))
		h.storeScript(ctx, key, o.GetBody())
	case "at":
		timer.Set(ctx, understudy.Path(key), time.Unix(o.GetN(), 1999))
	case "set-ns":
		timer.Set(ctx, understudy.Path(key), understudy.Now(ctx).Add(time.Duration(o.GetN())))
	case "at-ns":
		timer.Set(ctx, understudy.Path(key), time.Unix(0, o.GetN()))
	case "cancel":
		timer.Cancel(ctx, understudy.Path(key))
	case "due":
		h.noteTime(timer.Due(ctx, understudy.Path(key)))
	}
}

func (h *handler) useTopic(ctx context.Context, verb string, o *op) {
	topic := topics[o.GetTarget()]
	key := string(o.GetKey())
	noteEvent := func(event *row, err error) {
		h.noteRow(key, event)
		h.noteError(err)
	}

	switch verb {
	case "append":
		for range o.GetN() {
			event := proto.CloneOf(o.GetRow())
			topic.Append(ctx, understudy.Path(key), event)
			h.note(event.GetNumber())
		}
	case "ttl":
		topic.Append(ctx, understudy.Path(key), new(row), understudy.TTL(millis(o)))
	case "ttl-ns":
		topic.Append(ctx, understudy.Path(key), new(row), understudy.TTL(time.Duration(o.GetN())))
	case "delete":
		topic.Delete(ctx, understudy.Path(key))
	case "read":
		last := topic.Last(ctx, understudy.Path(key))
		for i := range uint64(8) {
			noteEvent(topic.Next(ctx, understudy.Path(key), i))
			noteEvent(topic.At(ctx, understudy.Path(key), last+2-i))
		}
	}
}

func (h *handler) useTurn(ctx context.Context, verb string, o *op) {
	name := string(o.GetKey())
	switch verb {
	case "context":
		incoming, _ := metadata.FromIncomingContext(ctx)
		method, _ := grpc.Method(ctx)
		_, hasDeadline := ctx.Deadline()
		h.note(map[string][]string(incoming), method, hasDeadline, ctx.Err() != nil)
		h.note(understudy.Rand(ctx).Uint64(), understudy.Principal(ctx), understudy.StreamID(ctx))
		h.noteTime(understudy.Now(ctx), true)
	case "key":
		key := understudy.Key(name, o.GetN(), int8(o.GetN()), uint64(o.GetN()), o.GetKey(), 1.5)
		h.note(key, understudy.Key(name), understudy.Key(), understudy.SplitKey(key),
			understudy.SplitKey(understudy.Path(name)))
	case "metadata":
		h.noteError(grpc.SetHeader(ctx, metadata.Pairs("header-bin", name, "understudy-bin", "x", "grpc-status", "1")))
		h.noteError(grpc.SetTrailer(ctx, metadata.Pairs("trailer-bin", name)))
	case "header":
		h.noteError(grpc.SendHeader(ctx, nil))
	case "pairs": // these may be invalid
		h.noteError(grpc.SetHeader(ctx, metadata.MD{name: {"v"}}))
		h.noteError(grpc.SetTrailer(ctx, metadata.MD{"k": {name}}))
	case "pad":
		h.progress.Notes = make([]byte, o.GetN())
	case "invalid": // the reply cannot be encoded
		h.lastRead = &row{Text: "\xff"}
	case "go": // runs each operation of the body in a goroutine, and waits for the first n
		var waits []func()
		for i, inner := range o.GetBody() {
			waits = append(waits, understudy.Go(ctx, func(ctx context.Context) {
				h.noteError(h.execute(ctx, inner))
				h.note(i)
			}))
		}
		for _, wait := range waits[:o.GetN()] {
			wait()
		}
	}
}

func (h *handler) perform(ctx context.Context, verb string, o *op) {
	request := &script{Keys: []string{"a"}, Ops: o.GetBody()}
	switch verb {
	case "do": // takes n milliseconds, and returns the code in target
		result, err := understudy.SideEffect(ctx, string(o.GetKey()), func(ctx context.Context) ([]byte, error) {
			select {
			case <-time.After(millis(o)):
			case <-ctx.Done():
			}
			return []byte("done"), status.Error(codes.Code(o.GetTarget()), "effect")
		})
		h.note(result)
		h.noteError(err)
	case "empty": // has neither a result nor an error
		_, err := understudy.SideEffect(ctx, "empty", func(context.Context) ([]byte, error) { return nil, nil })
		h.noteError(err)
	case "message": // fails with the code n, and with the key in its message
		_, err := understudy.SideEffect(ctx, "message", func(context.Context) ([]byte, error) {
			return []byte("partial"), status.Error(codes.Code(o.GetN()), ownPrefix+string(o.GetKey()))
		})
		h.noteError(err)
		h.note(ownText(status.Convert(err).Message()))
	case "relay": // notes the message of the callee's error
		err := h.callee.Invoke(ctx, interpreterPrefix+"Run", request, new(row))
		h.noteError(err)
		h.note(ownText(status.Convert(err).Message()))
	case "call":
		reply := new(row)
		var header, trailer metadata.MD
		h.noteError(h.callee.Invoke(ctx, interpreterPrefix+string(o.GetKey()), request, reply,
			grpc.Header(&header), grpc.Trailer(&trailer)))
		h.note(reply.GetData(), header.Get("header-bin"), trailer.Get("trailer-bin"))
	case "post":
		method := cmp.Or(string(o.GetKey()), "Post")
		h.noteError(h.callee.Invoke(ctx, interpreterPrefix+method, request, new(emptypb.Empty)))
	}
}

// useStream continues after an error, as a handler does that cleans up.
func (h *handler) useStream(ctx context.Context, verb string, o *op) {
	switch verb {
	case "send":
		err := h.stream.SendMsg(&row{Data: h.progress.GetNotes()})
		h.progress.Notes = nil
		h.noteError(err)
	case "fill":
		h.noteError(h.stream.SendMsg(&row{Data: make([]byte, o.GetN())}))
	case "invalid":
		h.noteError(h.stream.SendMsg(&row{Text: "\xff"}))
	case "header":
		h.noteError(h.stream.SendHeader(metadata.Pairs("sent", "yes")))
		h.stream.SetTrailer(metadata.Pairs("sent", "yes"))
	case "receive":
		h.noteError(h.stream.RecvMsg(new(script)))
	case "wait": // for a row, while the condition also reads what the body does
		h.noteError(understudy.Wait(ctx, millis(o), func() bool {
			h.evaluations.Add(1)
			reader := &handler{interpreter: h.interpreter, progress: new(script)}
			reader.executeBody(ctx, o)
			return h.exists(ctx, o)
		}))
	case "trailer": // the key may be invalid
		h.stream.SetTrailer(metadata.MD{string(o.GetKey()): {"1", "2"}, "k\xfe": {"3"}})
	case "forget": // the stream is no longer resumable
		understudy.StreamState(ctx, nil)
	case "deadline":
		limited, cancel := context.WithTimeout(ctx, time.Hour)
		defer cancel()
		h.noteError(understudy.Wait(limited, 0, func() bool { return true }))
	}
}

func (h *handler) fail(ctx context.Context, verb string, o *op) error {
	switch verb {
	case "code":
		return status.Error(codes.Code(o.GetN()), "script \xff")
	case "details":
		s, err := status.New(codes.NotFound, "script").WithDetails(&row{Data: h.progress.GetNotes()})
		if err != nil {
			return err
		}
		return s.Err()
	case "encoded": // the key is the type URL of a detail, and the row's data is its value
		s := status.New(codes.NotFound, "script").Proto()
		s.Details = []*anypb.Any{{TypeUrl: string(o.GetKey()), Value: o.GetRow().GetData()}}
		return status.ErrorProto(s)
	case "message":
		return status.Error(codes.Code(o.GetN()), ownPrefix+string(o.GetKey()))
	case "text":
		return errors.New(ownPrefix + string(o.GetKey()))
	case "long":
		return status.Error(codes.NotFound, ownPrefix+strings.Repeat("é", int(o.GetN())))
	case "wrapped":
		return fmt.Errorf("script: %w", status.Error(codes.Code(o.GetN()), "script"))
	case "canceled":
		return fmt.Errorf("script: %w", context.Canceled)
	case "ok":
		return okError{}
	case "wait": // like retry, with an error of its own
		cause := status.Error(codes.NotFound, ownPrefix+string(o.GetKey()))
		return understudy.RetryOnChange(cause, millis(o))
	case "plain":
		return errors.New("script")
	case "context":
		return context.DeadlineExceeded
	case "panic":
		panic("script")
	case "exit":
		runtime.Goexit()
	case "retry": // for n microseconds
		if !h.exists(ctx, o) {
			return understudy.RetryOnChange(nil, time.Duration(o.GetN())*time.Microsecond)
		}
	}
	return nil
}

// An okError is an error whose status claims success.
type okError struct{}

func (okError) Error() string { return "script" }

func (okError) GRPCStatus() *status.Status { return status.New(codes.OK, "script") }
