package executor

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestTimerErrorIsNotShownForAnotherTimerOrALaterAttempt(t *testing.T) {
	t.Parallel()
	var e timerErrors
	row := tables.Row{Table: "t", Key: "ann"}
	e.record(row, &pb.Timer{Id: 1, Attempts: 2}, errors.New("get https://host/token: 503"))

	if got := e.find(row, &pb.Timer{Id: 1, Attempts: 2}); got != "get https://host/...: 503" {
		t.Errorf("got %q", got)
	}
	for _, other := range []*pb.Timer{{Id: 2, Attempts: 2}, {Id: 1, Attempts: 3}} {
		if got := e.find(row, other); got != "" {
			t.Errorf("the timer %v has the error %q", other, got)
		}
	}
}

func TestTimerErrorsKeepOnlyTheLatest(t *testing.T) {
	t.Parallel()
	var e timerErrors
	timer := &pb.Timer{Attempts: 1}
	row := func(i int) tables.Row { return tables.Row{Key: fmt.Sprint(i)} }

	const failed = 2*maxTimerErrors + 1
	for i := range failed {
		e.record(row(i), timer, errors.New("503"))
	}
	if e.find(row(0), timer) != "" || e.find(row(failed-maxTimerErrors), timer) != "503" {
		t.Error("the oldest error remains, or one of the latest is gone")
	}

	e.record(row(0), timer, errors.New(strings.Repeat("é", 1000)))
	if got := len(e.find(row(0), timer)); got == 0 || got > 520 {
		t.Errorf("a long text has kept %d bytes", got)
	}
}
