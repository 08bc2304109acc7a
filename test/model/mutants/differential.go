//go:build mutants

package main

const (
	differential = "test/sim/differential"
	frontend     = "replica/internal/core/frontend"

	generatedScripts = "^TestScripts$"

	receiveLimit   = "differential: a reply may be as large as the receive limit"
	readOnlyResume = "differential: a read-only stream resumes after its last message"
)

func init() {
	patches = append(patches, callPathPatches...)
	for _, p := range callPathPatches {
		testFlags[p.rule] = []string{"-failures=1", "-shrinks=0"}
	}
	// Few scripts reach these two faults. To save time, skip the scripts that cannot.
	for rule, only := range map[string]string{
		receiveLimit:   `"Way":"(busy|crowded|flapping)".*"Kind":"Unary"[^{]*"MaxRecv"`,
		readOnlyResume: `"Kill".*"Kind":"Download","Class":"ReadOnly"`,
	} {
		testFlags[rule] = append(testFlags[rule], "-scripts=5000", "-only="+only)
	}
}

// callPathPatches has faults in the call path, which the generated scripts must find without a test
// of their own. The seeds start at 1, so the first that fails is the number of scripts needed.
var callPathPatches = []patch{
	{"differential: a window holds as much as gRPC's", differential, generatedScripts, []edit{
		{"internal/wire/window.go", "return w.Used >= WindowSize", `if MUTANT { return w.Used >= 64<<10 };`}}},
	{"differential: a multiplexed reply has its trailer", differential, generatedScripts, []edit{
		{frontend + "/unary_response.go", "reply.Trailer = wire.MetadataToProto(trailer)",
			`if MUTANT && err != nil { trailer = nil }`}}},
	{receiveLimit, differential, generatedScripts, []edit{
		{"transport/mux.go", "for _, o := range r.opts {\n\t\tswitch o := o.(type) {\n\t\tcase grpc.HeaderCallOption:",
			`if MUTANT { maxSize-- }`}}},
	{"differential: backups discard abandoned requests", differential, generatedScripts, []edit{
		{member + "/client_settle.go", "for _, q := range seqNums {", `if MUTANT { return }`}}},
	{readOnlyResume, differential, generatedScripts, []edit{
		{frontend + "/stream_resume.go", "last, err := c.queue.awaitLast()", `if MUTANT { return false, nil }`}}},
	{"differential: Follow sends its batch before an error", differential, generatedScripts, []edit{
		{"internal/live/live.go", "if err := cmp.Or(r.flush(&f.batch, send), f.batch.err)",
			`if MUTANT && f.batch.err != nil { return f.batch.err }`}}},
}
