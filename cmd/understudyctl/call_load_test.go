package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/understudy-rpc/understudy/internal/testutil/typed"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// newLoad returns a load of a method whose requests have the field group, which handle receives.
// Each response is its request.
func newLoad(parallel int, handle func(ctx context.Context, group string) error) *load {
	desc := pb.File_understudy_v1_admin_proto.Services().ByName("Admin").Methods().ByName("Inspect")
	m := &remoteMethod{desc: desc, types: dynamicpb.NewTypes(nil)}
	l := &load{method: m, parallel: parallel, timeout: time.Hour}
	l.invoke = func(ctx context.Context, request proto.Message) (proto.Message, error) {
		return request, handle(ctx, request.ProtoReflect().Get(desc.Input().Fields().ByName("group")).String())
	}
	return l
}

// numbered returns n lines whose groups are their numbers.
func numbered(n int) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintf(&b, "{\"group\":\"%d\"}\n", i+1)
	}
	return b.String()
}

func wantMatch(t *testing.T, err error, pattern string) {
	t.Helper()
	if !regexp.MustCompile(`(?s)` + pattern).MatchString(fmt.Sprint(err)) {
		t.Errorf("the error is:\n%v\nwant one that matches %q", err, pattern)
	}
}

func succeed(context.Context, string) error { return nil }

func TestLoadReadsFilesAsPeopleSaveThem(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("é", 10_000)
	text := "\n{\"group\":\"1\"}\n\n  \n{\n  \"group\": \" " + long + "\"\n}\n" +
		"\ufeff{\"group\":\"3\"} {\"group\":\"4\"}\n"
	want := "{\"group\":\"1\"}\n{\"group\":\" " + long + "\"}\n{\"group\":\"3\"}\n{\"group\":\"4\"}\n"
	for variant, content := range typed.Files(text) {
		var out bytes.Buffer
		err := newLoad(3, succeed).run(t.Context(), strings.NewReader(content), &out, io.Discard)
		if err != nil || out.String() != want {
			t.Errorf("%s: got %.100q, %v", variant, out.String(), err)
		}
	}
	for _, content := range typed.Files(text + "{\n\"nom\": 1}\n") {
		err := newLoad(3, succeed).run(t.Context(), strings.NewReader(content), io.Discard, io.Discard)
		wantMatch(t, err, `^line 9 \(request 5\): unknown field "nom"; .*the last on line 8\..*--skip 1-4$`)
	}
}

// How far the JSON decoder reads ahead depends on the version of Go, and must not change the lines
// that requests report.
func TestRequestsBeginOnTheirLinesWithAnySpacing(t *testing.T) {
	t.Parallel()
	method := newLoad(1, succeed).method
	values := []string{"{}", "{\n\"a\": [1,\n\n2]\n}", `" a "`, "12", "true"}
	spaces := []string{" ", "\t", "\n", "\r\n", "\n\n  ", strings.Repeat(" ", 5000)}
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 0))
		var text strings.Builder
		var want []int
		add := func(value string) {
			for range 1 + random.IntN(3) {
				text.WriteString(spaces[random.IntN(len(spaces))])
			}
			want = append(want, 1+strings.Count(text.String(), "\n"))
			text.WriteString(value)
		}
		count := 1 + random.IntN(5)
		for range count {
			add(values[random.IntN(len(values))])
		}
		add([]string{",", ":", "[", "}"}[random.IntN(4)] + "\n\n{}")

		requests := newRequestReader(method, strings.NewReader(text.String()), requestSet{{1, count}})
		for i, line := range want {
			r, ok := requests.next()
			isBad := i == count
			if !ok || r.line != line || (r.err != nil) != isBad {
				t.Fatalf("seed %d: value %d begins on line %d, with the error %v; want line %d",
					seed, i+1, r.line, r.err, line)
			}
		}
	}
}

func TestLoadKeepsSpacesInsideAValue(t *testing.T) {
	t.Parallel()
	value := `{"group":"` + strings.Repeat(" ", 10_000) + `"}` // longer than one read
	var out bytes.Buffer
	err := newLoad(1, succeed).run(t.Context(), strings.NewReader(value+value+" "+value), &out, io.Discard)
	if err != nil || out.String() != strings.Repeat(value+"\n", 3) {
		t.Errorf("got %d bytes and %v, want the three values unchanged", out.Len(), err)
	}
}

func TestLoadReportsAReadErrorBetweenValues(t *testing.T) {
	t.Parallel()
	input := io.MultiReader(strings.NewReader("{}\n \n"), iotest.ErrReader(syscall.EIO))
	err := newLoad(1, succeed).run(t.Context(), input, io.Discard, io.Discard)
	wantMatch(t, err, syscall.EIO.Error()+`.*--skip 1$`)
}

// endless repeats one byte.
type endless byte

func (e endless) Read(p []byte) (int, error) {
	return copy(p, bytes.Repeat([]byte{byte(e)}, len(p))), nil
}

func TestLoadNamesTheCauseOfBadInput(t *testing.T) {
	t.Parallel()
	two := numbered(2)
	spaces := strings.Repeat(" ", 10_000) // longer than one read
	for input, want := range map[string]string{
		"":                                "the input is empty",
		"\r\n":                            "the input is empty",
		two + `{"group":"3`:               `^line 3: the input ends inside .*--skip 1-2$`,
		two + `{"group":"3"` + "\n" + two: `^line 3: the JSON value continues on line 4, .*--skip 1-2$`,
		two + "{\"group\":\"caf\xe9\"}":   `^line 3: the text is not UTF-8.*--skip 1-2$`,
		two + "}":                         `^line 3: invalid character '}'.*--skip 1-2$`,
		two + "null":                      `^line 3: unexpected token null.*--skip 1-2$`,
		"{},\n{}":                         `^line 1 \(request 2\): invalid character ','.*--skip 1$`,
		"\n [{},\n{}]":                    `^line 2 \(request 1\): the value is an array.*No request was executed.$`,
		"{}\n:\n\n{}":                     `^line 2: invalid character ':'.*--skip 1$`,
		two + "[{},\n":                    `^line 3: the value is an array.*--skip 1-2$`,
		"{} \t[{},\n":                     `^line 1 \(request 2\): the value is an array.*--skip 1$`,
		"{}" + spaces + "\n [":            `^line 2: the value is an array.*--skip 1$`,
		",\x00a\x00":                      `^line 1: .*UTF-16 without a byte order mark`,
		"name,number\na,1":                `^line 1: .*; expected JSON values`,
		"{\x00}\x00":                      `^line 1: .*UTF-16 without a byte order mark`,
	} {
		wantMatch(t, newLoad(4, succeed).run(t.Context(), strings.NewReader(input), io.Discard, io.Discard), want)
	}

	l := newLoad(1, succeed)
	l.skip = requestSet{{1, 3}}
	wantMatch(t, l.run(t.Context(), strings.NewReader(two), io.Discard, io.Discard), "the input has only 2")

	huge := newRequestReader(l.method, io.MultiReader(strings.NewReader(`{"group":"`), endless('a')), nil)
	// The JSON decoder of Go 1.27 copies its buffer onto itself before each read. That is free
	// except with the race detector, where small reads of this value take more than ten minutes.
	huge.lines.input = bufio.NewReaderSize(huge.lines.input, maxRequestJSON/8)
	r, _ := huge.next()
	wantMatch(t, r.err, "exceeds 128 MiB")
}

// Calls take random times, and fail at random. A user who follows each report must execute every
// request once, and receive its response unless it was lost.
func TestAdviceCompletesALoadWithoutARepeat(t *testing.T) {
	t.Parallel()
	const total = 200
	unknownPattern := regexp.MustCompile(`May have been executed: requests (\S+)\. `)
	skipPattern := regexp.MustCompile(`--skip (\S+)$`)
	for seed := range uint64(30) {
		synctest.Test(t, func(t *testing.T) {
			var mu sync.Mutex
			random := rand.New(rand.NewPCG(seed, 0))
			executions := map[string]int{}
			handle := func(_ context.Context, group string) error {
				mu.Lock()
				delay := time.Duration(random.IntN(1000))
				fate := random.IntN(60)
				if fate > 1 {
					executions[group]++
				}
				mu.Unlock()

				time.Sleep(delay)
				switch fate {
				case 0:
					return status.Error(codes.ResourceExhausted, "state quota exceeded")
				case 1, 2:
					return status.Error(codes.DeadlineExceeded, "the outcome is unknown")
				case 3:
					return status.Error(codes.ResourceExhausted, "the call was executed, but its reply is too large")
				default:
					return nil
				}
			}

			var skip requestSet
			for {
				l := newLoad(1+int(seed%3)*8, handle)
				l.skip = skip
				failure := l.run(t.Context(), strings.NewReader(numbered(total)), io.Discard, io.Discard)
				if failure == nil {
					break
				}
				skip = findSet(t, skipPattern, failure)
				unknown := findSet(t, unknownPattern, failure)
				for n := 1; n <= total; n++ {
					if unknown.has(n) && executions[fmt.Sprint(n)] > 0 {
						skip.add(n, n)
					}
				}
			}
			for n := 1; n <= total; n++ {
				if got := executions[fmt.Sprint(n)]; got != 1 {
					t.Fatalf("seed %d: request %d was executed %d times", seed, n, got)
				}
			}
		})
	}
}

func findSet(t *testing.T, pattern *regexp.Regexp, report error) requestSet {
	match := pattern.FindStringSubmatch(report.Error())
	if match == nil {
		return nil
	}
	s, err := parseRequestSet(match[1])
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestInterruptedLoadWaitsForItsCalls(t *testing.T) {
	t.Parallel()
	for duration, want := range map[time.Duration]string{
		time.Second: `^interrupted\nExecuted: requests 1-3, .*--skip 1-3$`,
		time.Minute: `^line 3: Canceled.*Executed: requests 1-2, .*May have been executed: requests 3\. .*--skip 1-2$`,
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, interrupt := context.WithCancel(t.Context())
			defer interrupt()
			l := newLoad(2, func(ctx context.Context, group string) error {
				if group != "3" {
					return nil
				}
				interrupt()
				select {
				case <-time.After(duration):
					return nil
				case <-ctx.Done():
					return status.FromContextError(ctx.Err()).Err()
				}
			})

			// The input stays open, like a pipe whose writer is idle.
			idle, writer := io.Pipe()
			defer writer.Close()
			wantMatch(t, l.run(ctx, io.MultiReader(strings.NewReader(numbered(3)), idle), io.Discard, io.Discard), want)
		})
	}
}

type closedPipe struct{}

func (closedPipe) Write([]byte) (int, error) { return 0, syscall.EPIPE }

func TestLoadCountsACallWhoseResponseIsNotPrinted(t *testing.T) {
	t.Parallel()
	err := newLoad(1, succeed).run(t.Context(), strings.NewReader(numbered(3)), closedPipe{}, io.Discard)
	wantMatch(t, err, `^line 1: the call was executed, but .*--skip 1$`)
	if errors.As(err, new(usageError)) {
		t.Error("the exit code is that of a command without an effect")
	}
}

// The operator would paste a list for --skip, and so omit the requests that the group has lost.
func TestLoadKnowsOfNoExecutedRequestAfterDataLoss(t *testing.T) {
	t.Parallel()
	l := newLoad(1, func(_ context.Context, group string) error {
		if group == "5" {
			return status.Error(codes.DataLoss, "restored")
		}
		return nil
	})
	l.skip = requestSet{{1, 2}, {8, 8}}
	err := l.run(t.Context(), strings.NewReader(numbered(9)), io.Discard, io.Discard)
	wantMatch(t, err, `^line 5: DataLoss: restored\nMay have been executed: requests 1-5,8\. The group may have lost`)
	if regexp.MustCompile(`Executed:|--skip \d`).MatchString(fmt.Sprint(err)) {
		t.Errorf("the report claims that requests were executed:\n%v", err)
	}
}

func TestLoadNamesEachCauseOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := newLoad(4, func(context.Context, string) error {
			time.Sleep(time.Second)
			return status.Error(codes.Unavailable, "down")
		})
		err := l.run(t.Context(), strings.NewReader(numbered(9)), io.Discard, io.Discard)
		wantMatch(t, err, `^line 1, and requests 2-4: Unavailable: down\nNo request was executed.$`)
	})
}

// This test is not parallel, because it measures the heap of the process.
func TestMemoryOfALoadDoesNotGrowWithItsInput(t *testing.T) {
	const early, last = 1000, 50_000
	input, writer := io.Pipe()
	defer input.Close()
	go func() {
		for i := range last {
			fmt.Fprintf(writer, "{\"group\":\"%d\"}\r\n%100s\n", i+1, "")
		}
		writer.Close()
	}()

	var before, after runtime.MemStats
	measuredAt := map[string]*runtime.MemStats{fmt.Sprint(early): &before, fmt.Sprint(last): &after}
	l := newLoad(8, func(_ context.Context, group string) error {
		if stats := measuredAt[group]; stats != nil {
			runtime.GC()
			runtime.GC() // the first collection only moves pooled objects
			runtime.ReadMemStats(stats)
		}
		return nil
	})
	must(t, l.run(t.Context(), input, io.Discard, io.Discard))

	// Allow less than one pointer for each request.
	if growth := int64(after.HeapAlloc) - int64(before.HeapAlloc); growth >= 8*(last-early) {
		t.Errorf("the heap has grown by %d bytes in %d requests", growth, last-early)
	}
}
