package main

import (
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/timetext"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// describeRelease returns the descriptors of a service that is not linked into the test.
func describeRelease(t *testing.T, version, field string) archive.Descriptors {
	files := new(descriptorpb.FileDescriptorSet)
	err := prototext.Unmarshal([]byte(`file {
		name: "s.proto" package: "p" syntax: "proto3"
		message_type { name: "R" field { name: "`+field+`" number: 1 type: TYPE_STRING } }
		service {
			name: "S"
			method { name: "Put" input_type: ".p.R" output_type: ".p.R" }
			method { name: "Chat" input_type: ".p.R" output_type: ".p.R" client_streaming: true }
		}
	}`), files)
	if err != nil {
		t.Fatal(err)
	}
	return archive.Descriptors{Release: archive.Release{Version: version}, Files: files, Methods: []*pb.MethodOptions{
		{Method: "/p.S/Put", Key: []string{field}},
		{Method: "/p.S/Chat", Key: []string{"room"}},
	}}
}

func TestLogDecodesEntriesWithoutTheService(t *testing.T) {
	t.Parallel()
	d := newLogDecoder([]archive.Descriptors{describeRelease(t, "1", "old"), describeRelease(t, "2", "new")})
	request := []byte("\x0a\x03ada")
	wake, err := proto.Marshal(&pb.Command{Kind: &pb.Command_Wake{
		Wake: &pb.Wake{Table: "understudy.timer.due", Keys: [][]byte{[]byte("ada")}},
	}})
	if err != nil {
		t.Fatal(err)
	}

	const message = pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE
	byKey := logFilter{key: keytext.NewQuery("ada")}
	for _, tt := range []struct {
		entry  archive.Entry
		row    string
		filter logFilter
		match  logMatch
	}{
		{archive.Entry{Method: "/p.S/Put", Message: request, Release: archive.Release{Version: "1"}},
			`Put ada - {"old":"ada"}`, byKey, logSelected},
		{archive.Entry{Method: "/p.S/Put", Message: request, Principal: "ops"},
			`Put ada ops {"new":"ada"}`, logFilter{principal: "ops"}, logSelected},
		{archive.Entry{Method: "/p.S/Put", Message: []byte{0xff}}, `Put - - /w== (proto`, byKey, logKeyless},
		{archive.Entry{Method: "/p.S/Gone", Message: request}, `Gone - - CgNhZGE= (the archive`, byKey, logKeyless},
		{archive.Entry{Method: "/p.S/Chat", Input: message, Message: request, Metadata: metadata.Pairs("room", "r")},
			`Chat (stream message) r - {"new":"ada"}`, byKey, logRejected},
		{archive.Entry{Input: message, Message: request}, `(stream message) - - CgNhZGE=`, byKey, logUnknown},
		{archive.Entry{Kind: orderstate.Command, Message: wake},
			`due (timer) ada - -`, logFilter{method: "due"}, logSelected},
		{archive.Entry{Kind: orderstate.Barrier}, `(barrier) - - -`, logFilter{}, logRejected},
	} {
		e := d.describe(tt.entry)
		e.decodeRequest(tt.entry.Message)
		row := strings.Join(e.cells()[2:], " ")
		if match := tt.filter.match(e); !strings.HasPrefix(row, tt.row) || match != tt.match {
			t.Errorf("got the row %s and the match %d, want %s and %d", row, match, tt.row, tt.match)
		}
	}
}

func TestLogReportsAGapOnlyWithinItsTimes(t *testing.T) {
	t.Parallel()
	ended := archive.Timeline{Last: archive.Position{Time: time.Unix(20, 0)}, Superseded: true}
	later := []archive.Timeline{{First: archive.Position{Time: time.Unix(30, 0)}}}
	for times, want := range map[[2]int64]bool{{5, 15}: false, {15, 25}: true, {22, 28}: true, {35, 45}: false} {
		l := logRun{since: timeFlag{time.Unix(times[0], 0)}, until: timeFlag{time.Unix(times[1], 0)}}
		if got := l.overlapsGap(ended, later); got != want {
			t.Errorf("overlapsGap() = %v for the times %v, want %v", got, times, want)
		}
	}
}

func TestTimesWithoutAZoneAreInUTC(t *testing.T) {
	t.Parallel()
	now := time.Date(2026, 3, 2, 0, 0, 0, 0, time.FixedZone("", 9*3600))
	for text, want := range map[string]string{
		"14:00":                       "2026-03-01T14:00:00.000000Z",
		"9:00:07.5":                   "2026-03-01T09:00:07.500000Z",
		"90m":                         "2026-03-01T13:30:00.000000Z",
		"2026-02-28":                  "2026-02-28T00:00:00.000000Z",
		"2026-02-28 13:00":            "2026-02-28T13:00:00.000000Z",
		"2026-03-01T14:00:00+01:00":   "2026-03-01T13:00:00.000000Z",
		"2026-03-01T14:00:00.000001Z": "2026-03-01T14:00:00.000001Z",
	} {
		if got, err := timetext.Parse(text, now); err != nil || timetext.Format(got) != want {
			t.Errorf("timetext.Parse(%q) = %v, %v; want %s", text, got, err, want)
		}
	}
	for _, text := range []string{"", "23:00", "21128", "-1h", "0001-01-01", "noon"} {
		if got, err := timetext.Parse(text, now); err == nil {
			t.Errorf("timetext.Parse(%q) = %v, want an error", text, got)
		}
	}
}

func TestArchiveCommandsRefuseUnclearArguments(t *testing.T) {
	t.Parallel()
	for args, want := range map[string]string{
		"snapshot save g f --before 5":                  "--before requires --from",
		"snapshot save g f --from a:7001 --at 1h":       "--at requires --from",
		"snapshot save g f --from . --before 0":         "--before needs the number of an entry",
		"snapshot save g f --from . --through 0":        "--through needs the number of an entry",
		"snapshot save g f --from . --before 5 --at 1h": "--before and --at are mutually exclusive",
		"snapshot save g f --from . --since 1h --at 2h": "--since is later than --at",
		"snapshot save g f --from missing":              "neither a directory nor a URL",
		"snapshot restore g s3://acme/prod":             "snapshot save --from s3://acme/prod",
		"log g ftp://acme":                              "s3://",
		"log g . --since 1h --until 2h":                 "--since is later than --until",
		"log g . --identity main.go":                    "--identity: ",
	} {
		wantOutput(t, exitUsage, regexp.QuoteMeta(want), strings.Fields(args)...)
	}
	wantOutput(t, exitFailed, "the archive is empty", "snapshot", "status", t.TempDir())
}

func TestProgressIsPrintedOncePerInterval(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		report := printProgress(&out)
		for i := range 5 {
			report(archive.Progress{Objects: i, TotalObjects: 9, Bytes: 1 << 20})
			time.Sleep(progressInterval / 2)
		}
		if want := "read 2 of 9 objects, 1.0 MiB\nread 4 of 9 objects, 1.0 MiB\n"; out.String() != want {
			t.Errorf("got %q, want %q", out.String(), want)
		}
	})
}

func TestLogAlignsEveryRowWithItsHeading(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	var table logTable
	request := "{" + strings.Repeat("x", logPageBytes/4)
	for i := range 10 {
		must(t, table.add(&out, []string{"1", "now", strings.Repeat("m", 3*i), "ä", "-", request}))
	}
	must(t, table.flush(&out))

	column := 0
	rows := 0
	for line := range strings.Lines(out.String()) {
		if i := strings.Index(line, "REQUEST"); i >= 0 {
			column = i
		} else if before, _, ok := strings.Cut(line, "{"); ok {
			rows++
			if utf8.RuneCountInString(before) != column {
				t.Errorf("the request after %q is not in column %d", before, column)
			}
		}
	}
	if headings := strings.Count(out.String(), "REQUEST"); rows != 10 || headings != 3 {
		t.Errorf("got %d rows and %d headings, want 10 and 3", rows, headings)
	}
}
