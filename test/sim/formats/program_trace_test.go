package formats

import (
	"context"
	"fmt"
	"hash/crc32"
	"log/slog"
	"maps"
	"path"
	"slices"
	"strings"
	"testing"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/replay"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// A trace has one line for each entry of a replay: its number, method and status code, and those
// parts of the state that differ from the previous line. Large parts appear as checksums.
//
//	17 Run OK cost=412 ids=5b0e6c1d output=8c1f03aa state=0d5a9e41
//
// The checksums in a journal cover only outputs and writes. A trace also covers what would diverge
// later or silently, such as costs, idempotency records and the keys of side effects.

// A tracedStep is an entry with its effects.
type tracedStep struct {
	replay.Step
	state replay.State
	line  string
}

// trace replays a snapshot file, until visit returns an error. It cannot run in a synctest bubble,
// because the goroutine of a skipped streaming handler never ends.
func (p program) trace(t *testing.T, file []byte, visit func(tracedStep) error) error {
	s := newInterpreter(p.kind, dialCallee(t, 0))
	s.hasTasks = p.hasTasks
	s.hasEnv = p.hasEnv
	s.hasViews = p.hasViews
	f, err := p.openOffline(t, s, file)
	if err != nil {
		return err
	}
	defer f.Close()

	var previous map[string]string
	for step, err := range f.Steps() {
		if err != nil {
			return err
		}
		state, err := f.Inspect()
		if err != nil {
			return err
		}

		parts := describeState(state)
		parts["evaluations"] = fmt.Sprint(s.evaluations.Load())
		parts["keys"] = checksum(fmt.Appendf(nil, "%q %q", step.Keys, step.Principal))
		parts["mismatch"] = fmt.Sprint(step.Difference != "")
		line := fmt.Sprint(step.Entry, " ", path.Base(step.Method), " ", status.Code(step.Err),
			changes(previous, parts))
		previous = parts

		if err := visit(tracedStep{step, state, line}); err != nil {
			return err
		}
	}
	return nil
}

// openOffline restores the checkpoint of a snapshot file into s.
func (p program) openOffline(t *testing.T, s *interpreter, file []byte) (replay.File, error) {
	state := replica.State(s)
	if p.kind == inTables {
		state = replica.Tables(s.declarations(true)...)
	}
	if p.kind == inReplayLog {
		state = replica.LogReplay(func(r grpc.ServiceRegistrar) {
			newInterpreter(p.kind, s.callee).register(r)
		}, maxReplayLog)
	}

	hooks := new(replay.Hooks)
	options := append(p.options(true), replica.WithName("replay"), replica.WithStore(memory.NewStore()),
		replica.WithLogger(slog.New(slog.DiscardHandler)))
	r, err := replica.New(replay.NewContext(context.Background(), hooks), "etcd:///test", state, options...)
	check(t, err)

	server := grpc.NewServer(interceptor.ServerOptions(r)...)
	t.Cleanup(server.Stop)
	s.register(r.Registrar(server))
	return hooks.OpenFile(server, sectionOf(file))
}

func checksum(b []byte) string { return fmt.Sprintf("%x", crc32.ChecksumIEEE(b)) }

// changes lists the parts that differ. One that has disappeared has an empty value.
func changes(previous, current map[string]string) string {
	names := slices.AppendSeq(slices.Collect(maps.Keys(previous)), maps.Keys(current))
	slices.Sort(names)

	var b strings.Builder
	for _, name := range slices.Compact(names) {
		if current[name] != previous[name] {
			fmt.Fprintf(&b, " %s=%s", name, current[name])
		}
	}
	return b.String()
}

// describeState returns the parts of s by name. A section of the checkpoint has its field's name.
func describeState(s replay.State) map[string]string {
	parts := map[string]string{
		"state":    checksum(s.Service),
		"cost":     fmt.Sprint(s.RowsCost),
		"admitted": fmt.Sprint(s.Admitted),
		"output":   checksum(fmt.Append(encode(withoutText(s.Reply)), s.Digest)),
		"ids":      checksum(fmt.Append(nil, s.EffectKeys, s.Executions)),
	}

	for field, value := range s.Header.ProtoReflect().Range {
		name := string(field.Name())
		switch name {
		case "idempotent_calls":
			parts[name] = describeRecords(s)
		case "streams":
			parts[name] = describeStreams(s.Header.GetStreams())
		default:
			section := new(pb.CheckpointHeader)
			section.ProtoReflect().Set(field, value)
			parts[name] = checksum(encode(section))
		}
	}
	return parts
}

// describeRecords returns the number of idempotency records, their cost without the replies, and a
// checksum.
func describeRecords(s replay.State) string {
	records := s.Header.GetIdempotentCalls()
	cost := s.RecordsCost
	var sum uint32
	for _, r := range records {
		cost -= len(r.GetReply())
		if r.GetOrderNum() == 1 { // from addRecords, which adds too many to encode them at each step
			sum = crc32.Update(sum+uint32(len(r.GetReply())), crc32.IEEETable, r.GetId())
			continue
		}

		reply := new(pb.LoggedReply)
		if proto.Unmarshal(r.GetReply(), reply) == nil && len(reply.GetStatus()) > 0 {
			r = proto.CloneOf(r)
			r.Reply = encode(withoutText(reply))
		}
		sum = crc32.Update(sum, crc32.IEEETable, encode(r))
	}
	return fmt.Sprintf("%d,%d,%x", len(records), cost, sum)
}

func describeStreams(streams []*pb.StreamState) string {
	var sum uint32
	for _, s := range streams {
		s = proto.CloneOf(s)
		s.End = withoutText(s.GetEnd())
		s.Local = nil // the interpreter's progress, whose maps have no fixed order
		sum = crc32.Update(sum, crc32.IEEETable, encode(s))
	}
	return fmt.Sprintf("%x", sum)
}

// ownPrefix begins the messages of errors that a trace covers. A handler's own message is its
// output, whereas any release may change the library's wording.
const ownPrefix = "own: "

// ownText returns message if it begins with ownPrefix, and otherwise "".
func ownText(message string) string {
	if !strings.HasPrefix(message, ownPrefix) {
		return ""
	}
	return message
}

// withoutText returns r without the text of its error, unless ownText keeps that. r may be nil.
func withoutText(r *pb.LoggedReply) *pb.LoggedReply {
	s := new(spb.Status)
	if len(r.GetStatus()) == 0 || proto.Unmarshal(r.GetStatus(), s) != nil {
		return r
	}

	s.Message = ownText(s.GetMessage())
	r = proto.CloneOf(r)
	r.Status = encode(s)
	return r
}
