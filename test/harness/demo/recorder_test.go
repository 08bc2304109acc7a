package demo

import (
	"encoding/json"
	"errors"
	"io"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// scriptedLoad records a fixed list of call outcomes when it starts.
type scriptedLoad struct {
	Recorder
	calls []error
}

func (s *scriptedLoad) Start() {
	for _, err := range s.calls {
		s.Add(time.Now().Add(-time.Second), err)
	}
}

func (s *scriptedLoad) Stop() any { return "all is well" }

func TestRecorderHandlesCommands(t *testing.T) {
	t.Parallel()
	l := &scriptedLoad{calls: []error{nil, status.Error(codes.DataLoss, "lost"), nil, errors.New("what?"),
		status.Error(codes.DataLoss, "lost again")}}
	commandsOut, commands := io.Pipe()
	events, eventsIn := io.Pipe()
	served := make(chan error, 1)
	go func() { served <- l.Serve(t.Context(), commandsOut, eventsIn, l) }()
	decoder := json.NewDecoder(events)
	type answer struct {
		ID    int
		Error string
		event
	}
	asked := 0
	ask := func(c command) (a answer) {
		t.Helper()
		asked++
		if err := json.NewEncoder(commands).Encode(struct {
			ID int `json:"id"`
			command
		}{asked, c}); err != nil {
			t.Fatal(err)
		}
		if err := decoder.Decode(&a); err != nil {
			t.Fatal(err)
		}
		if a.ID != asked {
			t.Fatalf("got reply ID %d, want %d", a.ID, asked)
		}
		return a
	}
	before := time.Now()
	ask(command{Do: doStart})
	if e := ask(command{Do: doStats}); e.Stats == nil || e.Stats.Calls != 5 || e.Stats.Failed != 3 ||
		e.Stats.At.Before(before) {
		t.Errorf("stats = %+v, want 5 calls with 3 failures", e.Stats)
	}
	want := &Tally{Calls: 5, Failed: 3, Observed: json.RawMessage(`"all is well"`), Failures: map[string]Failure{
		"DataLoss":         {2, "rpc error: code = DataLoss desc = lost"},
		"unreadable reply": {1, "what?"},
	}}
	if diff := cmp.Diff(want, ask(command{Do: doStop}).Tally); diff != "" {
		t.Error(diff)
	}
	if e := ask(command{Do: doGaps, FaultTimes: []time.Time{before, time.Now().Add(time.Hour)}}); len(e.Gaps) != 2 ||
		e.Gaps[0].Took <= 0 || e.Gaps[1].Took != 0 {
		t.Errorf("gaps = %v, want a slow call for the first fault only", e.Gaps)
	}
	if e := ask(command{Do: "dance"}); e.Error == "" {
		t.Errorf("unknown command: got %+v, want an error", e)
	}
	commands.Close()
	if err := <-served; err != nil {
		t.Error(err)
	}
}
