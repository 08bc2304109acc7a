package determinism

import (
	"go/types"
	"slices"
	"strings"

	"golang.org/x/tools/go/analysis"
)

const (
	rootPackage    = "github.com/understudy-rpc/understudy"
	replicaPackage = rootPackage + "/replica"
	serverPackage  = rootPackage + "/server"
	grpcPackage    = "google.golang.org/grpc"
	protobufModule = "google.golang.org/protobuf"
	followFunc     = rootPackage + ".Follow"
	timerHandle    = "(*" + rootPackage + ".Timer).Handle"
	taskHandle     = "(*" + rootPackage + ".Task[Q, R]).Handle"
	taskStart      = "(*" + rootPackage + ".Task[Q, R]).Start"
	taskWithDepth  = "(*" + rootPackage + ".Task[Q, R]).WithOwnerDepth"
	sideEffectFunc = rootPackage + ".SideEffect"
	randFunc       = rootPackage + ".Rand"
)

// kind is a class of hazards.
type kind string

const (
	clock        kind = "clock"
	timer        kind = "timer"
	randomness   kind = "randomness"
	goroutine    kind = "goroutine"
	wait         kind = "blocking wait"
	mapOrder     kind = "map order"
	marshaledMap kind = "marshaled map"   // protobuf and gob encode the entries in a random order
	unstableText kind = "unstable text"   // its spacing depends on a hash of the binary
	randomKey    kind = "random task key" // a hazard only in a timer, and in the function done of a task
	liveRead     kind = "live read"
	write        kind = "write" // the only hazard of a read, and none in a replicated method

	// The hazards of a writing method that is not ordinary, and so lacks the context of its RPC.
	contextValue kind = "context value"
	peerLookup   kind = "peer"
	header       kind = "unlisted header"
	addedValue   kind = "added value" // no hazard, but it makes the lookups of its key harmless

	// The hazards of an ordinary handler.
	outsideState   kind = "state outside tables"
	idempotencyKey kind = "idempotency key"
)

// isNondeterministic reports whether h can make the replicas of a handler disagree.
func (h hazard) isNondeterministic() bool {
	return slices.Contains([]kind{clock, timer, randomness, goroutine, wait, mapOrder, marshaledMap, unstableText},
		h.Kind)
}

const orMakeOrdinary = ", or make the handler ordinary with replica.WithOrdinaryHandlers"

var remedies = map[kind]string{
	clock:      "use understudy.Now" + orMakeOrdinary,
	timer:      "use an understudy.Timer",
	randomness: "use understudy.Rand" + orMakeOrdinary,
	goroutine:  "use understudy.Go, or an understudy.Task or Timer for background work",
	wait:       "use understudy.Wait in a streaming method or understudy.SideEffect, or declare the method read-only",
	mapOrder:   "iterate over slices.Sorted(maps.Keys(m)), or sort the result",
	liveRead:   "declare the method read-only instead of ordered",
	write:      "move the write to a method that is not read-only, or to the handler of an understudy.Timer",

	marshaledMap: "use proto.MarshalOptions{Deterministic: true}; with gob, encode a sorted slice instead",
	randomKey: "a restore can repeat this handler with other numbers; build the key from the given key and the step, " +
		"as in Key(plan, month), and call Rand only after Start",
	unstableText: "its spacing differs between builds; use the message itself, or pass JSON through json.Compact " +
		"and add " + ignoreDirective,

	contextValue: "the values of the server's interceptors are absent here; use understudy.Principal" + orMakeOrdinary,
	peerLookup:   "the peer is absent here; use understudy.Principal" + orMakeOrdinary,
	header:       "the header is absent here; list it in replica.WithIncomingMetadata" + orMakeOrdinary,

	outsideState: "a failover loses this write, and an error does not undo it; keep the state in a table, " +
		"or add " + ignoreDirective + " for a cache or a statistic",
	idempotencyKey: "it fails the call, because the handler may run again; pay or send in an understudy.Task",
}

// sources classifies functions of trusted packages by full name.
var sources = map[string]kind{
	"time.Now": clock, "time.Since": clock, "time.Until": clock,
	"google.golang.org/protobuf/types/known/timestamppb.Now": clock,

	"time.After": timer, "time.AfterFunc": timer, "time.NewTimer": timer, "time.NewTicker": timer,
	"time.Tick": timer, "time.Sleep": timer,

	"hash/maphash.MakeSeed": randomness, "uuid.New": randomness, "uuid.NewV4": randomness, "uuid.NewV7": randomness,

	"(*sync.WaitGroup).Go": goroutine, "context.AfterFunc": goroutine,

	"(*sync.Cond).Wait": wait, "(*sync.WaitGroup).Wait": wait,

	"maps.All": mapOrder, "maps.Keys": mapOrder, "maps.Values": mapOrder, "(*sync.Map).Range": mapOrder,
	"(reflect.Value).MapKeys": mapOrder, "(reflect.Value).MapRange": mapOrder,

	"(*" + rootPackage + ".Table[V]).Put": write, "(*" + rootPackage + ".Table[V]).Delete": write,
	"(*" + rootPackage + ".Timer).Set": write, "(*" + rootPackage + ".Timer).Cancel": write,
	"(*" + rootPackage + ".Topic[V]).Append": write, "(*" + rootPackage + ".Topic[V]).Delete": write,
	taskStart: write,

	"(*" + rootPackage + ".Topic[V]).Follow": liveRead,

	grpcPackage + "/peer.FromContext": peerLookup, rootPackage + ".IdempotencyKey": idempotencyKey,
}

// sourceKind returns the kind of hazard that obj is, or "".
func sourceKind(obj types.Object) kind {
	if _, isFunc := obj.(*types.Func); isFunc && obj.Parent() == obj.Pkg().Scope() &&
		within(obj.Pkg().Path(), "math/rand") && !strings.HasPrefix(obj.Name(), "New") {
		return randomness
	}
	if encodesText(obj) {
		return unstableText
	}
	switch name := nameOf(obj); name {
	case "crypto/rand.Reader", "crypto/rand.Read", "crypto/rand.Text":
		return randomness
	default:
		return sources[name]
	}
}

// encodesText reports whether obj is a function or method of protojson or prototext that encodes a
// message.
func encodesText(obj types.Object) bool {
	f, isFunc := obj.(*types.Func)
	if !isFunc || !slices.Contains([]string{"Format", "Marshal", "MarshalAppend"}, f.Name()) {
		return false
	}
	return within(f.Pkg().Path(), protobufModule+"/encoding/protojson", protobufModule+"/encoding/prototext")
}

// telemetry lists packages whose inputs reach neither a reply nor the state.
var telemetry = []string{"log", "expvar", "go.uber.org/zap", "github.com/sirupsen/logrus", "github.com/rs/zerolog",
	"github.com/go-logr/logr", "github.com/golang/glog", "k8s.io/klog", "go.opentelemetry.io", "go.opencensus.io",
	"github.com/prometheus/client_golang", grpcPackage + "/grpclog"}

// trustedModules lists gRPC, protobuf and Understudy's libraries.
var trustedModules = []string{grpcPackage, protobufModule, "github.com/golang/protobuf",
	rootPackage, rootPackage + "/election/kubernetes", rootPackage + "/journal/archive", rootPackage + "/journal/disk",
	rootPackage + "/server", rootPackage + "/understudyotel"}

// isTrusted reports whether the package's code is assumed to be deterministic, apart from sources.
func isTrusted(pass *analysis.Pass) bool {
	path := pass.Pkg.Path()
	if pass.Module == nil || slices.Contains([]string{"", "std"}, pass.Module.Path) {
		return path != "command-line-arguments"
	}
	if path == grpcPackage+"/health" { // a service, unlike the rest of gRPC
		return false
	}
	return slices.Contains(trustedModules, pass.Module.Path) || within(path, telemetry...)
}

// isOwn reports whether the package is in the user's module or workspace. Any other has a version.
func isOwn(pass *analysis.Pass) bool { return pass.Module == nil || pass.Module.Version == "" }

// within reports whether a package is one of roots, or below one.
func within(path string, roots ...string) bool {
	return slices.ContainsFunc(roots, func(root string) bool { return strings.HasPrefix(path+"/", root+"/") })
}

// nameOf returns the name of a function, field or global variable in a program, and otherwise "".
// Fields of one package that have the same name and type are not distinguished.
func nameOf(obj types.Object) string {
	switch obj := obj.(type) {
	case *types.Func:
		return obj.Origin().FullName()
	case *types.Var:
		switch obj.Kind() {
		case types.PackageVar:
			return obj.Pkg().Path() + "." + obj.Name()
		case types.FieldVar:
			return "field " + obj.Pkg().Path() + "." + obj.Name() + " " + obj.Origin().Type().String()
		}
	}
	return ""
}
