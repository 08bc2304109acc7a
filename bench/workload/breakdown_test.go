package workload

import (
	"testing"
)

func TestCategorize(t *testing.T) {
	t.Parallel()
	const grpc, http2 = "google.golang.org/grpc", "golang.org/x/net/http2"
	for _, c := range []struct {
		want  string
		stack []string // innermost first
	}{
		{"garbage collection",
			[]string{"runtime.scanobject", "runtime.gcAssistAlloc", "runtime.mallocgc", library +
				"internal/client.(*Link).send"}},
		{"growing stacks", []string{"runtime.copystack", "runtime.newstack", library + "replica.(*Replica).Handle"}},
		{"digests and MACs",
			[]string{"crypto/sha256.block", library + "internal/wire.(*Seal).Digest", library +
				"replica.(*attachment).take"}},
		{"order: orderstate",
			[]string{"runtime.mapassign", library + "orderstate.(*Primary).Order", library + "replica.(*call).turn"}},
		{"header encoding",
			[]string{"google.golang.org/protobuf/proto.Marshal", library + "internal/wire.MarshalHeader", library +
				"transport.(*call).next"}},
		{"HTTP/2 headers: HPACK, base64, lists",
			[]string{http2 + "/hpack.(*Encoder).WriteField", grpc + "/internal/transport.(*loopyWriter).writeHeader"}},
		{"session streams",
			[]string{"google.golang.org/protobuf/proto.Marshal", grpc + ".(*clientStream).SendMsg", library +
				"internal/client.(*Link).send"}},
		{"handler execution",
			[]string{systemPackage + "(*adder).Add", nodePackage + "(*incarnation).executeLoop",
				grpc + ".(*Server).processRPC"}},
		{"the rest of the library",
			[]string{library + "replica/internal/core/frontend.(*call).turn",
				library + "replica/internal/core/executor.(*Method).Invoke"}},
		{"turns: executor",
			[]string{library + "replica/internal/core/executor.(*Turn).Run",
				library + "replica/internal/core/frontend.(*call).turn"}},
		{"the rest of the library",
			[]string{"context.WithCancel", library + "transport.(*call).next", grpc + ".(*ClientConn).Invoke"}},
		{"the rest of gRPC",
			[]string{"runtime.memmove", grpc + ".(*clientStream).SendMsg", library + "transport.(*call).run", grpc +
				".(*ClientConn).Invoke"}},
		{"load generator", []string{"time.now", library + "bench/client.(*load).call"}},
		{elsewhere, []string{"runtime.main"}},
	} {
		if got := categorize(c.stack); got != c.want {
			t.Errorf("categorize(%v) = %q, want %q", c.stack, got, c.want)
		}
	}
}
