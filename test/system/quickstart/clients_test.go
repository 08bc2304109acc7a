//go:build unix

package quickstart

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

var clients = flag.Bool("clients", false, "follow the READMEs of the clients; needs Node, and Python with grpcio-tools")

// This file must compile, so the types of replicas.ts must reject each of its mistakes.
const typeErrors = `import { Replicas } from './replicas.ts';
import type { GreeterDefinition } from './gen/greeter/v1/Greeter.ts';

declare const replicas: Replicas;
declare const greeter: GreeterDefinition;

// @ts-expect-error
await replicas.call(greeter.SayHello, { nmae: 'Ada' });
// @ts-expect-error
(await replicas.call(greeter.SayHello, { name: 'Ada' })).mesage;
// @ts-expect-error
replicas.subscribe(greeter.WatchGreetings, (last) => ({ after: last?.nubmer }));
`

func TestReadmeOfClientInNode(t *testing.T) {
	r := followClientReadme(t, "node")
	r.run("cat >errors.ts <<'EOF'\n" + typeErrors + `EOF
npm install --silent --ignore-scripts typescript@7.1.2 @types/node@24.19.5
npx tsc --noEmit --strict --noUncheckedIndexedAccess --erasableSyntaxOnly --allowImportingTsExtensions \
  --module nodenext --types node *.ts >&2
`)
}

func TestReadmeOfClientInPython(t *testing.T) {
	followClientReadme(t, "python")
}

// followClientReadme follows the README of a directory in examples, with free ports.
func followClientReadme(t *testing.T, dir string) *reader {
	if !*clients {
		t.Skip("needs -clients; run make suite NAME=clients")
	}

	port := freePorts(t, 3)
	adapt := strings.NewReplacer(
		"7381", fmt.Sprint(port), "7382", fmt.Sprint(port+1), "7383", fmt.Sprint(port+2),
		"/path/to/understudy", `"$CHECKOUT"`,
		"pip install", ": the suite has installed",
	)
	var blocks []block
	for _, b := range readBlocks(t, "../examples/"+dir+"/README.md") {
		if isFragment := b.file == "" && b.language != "sh" && b.language != "text"; !isFragment {
			b.content = adapt.Replace(b.content)
			blocks = append(blocks, b)
		}
	}

	r := newReader(t)
	r.run(fmt.Sprintf("export UNDERSTUDYCTL_PORT=%d\n", port))
	r.follow(blocks)
	return r
}

// freePorts returns the first of n consecutive free ports, below those of outgoing connections.
func freePorts(t *testing.T, n int) (first int) {
	check(t, process.Poll(t.Context(), time.Minute, func() error {
		first = 20_000 + rand.N(10_000)
		for i := range n {
			lis, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", first+i))
			if err != nil {
				return err
			}
			_ = lis.Close() // nothing has connected
		}
		return nil
	}))
	return first
}
