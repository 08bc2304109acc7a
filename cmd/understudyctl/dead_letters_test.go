package main

import (
	"encoding/json"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestDeadTaskShowsItsKeyAndItsRequest(t *testing.T) {
	for request, want := range map[string]struct{ table, json string }{
		`{"cents":  "100"}`: {`idempotency key 678e, request {"cents":"100"}`, `"678e","Request":{"cents":"100"}}`},
		``:                  {`understudyctl get shows its request in table payout`, `"IdempotencyKey":"678e"}`},
		`{"malformed`:       {`understudyctl get shows its request in table payout`, `"IdempotencyKey":"678e"}`},
	} {
		letters := deadLetters{newDeadLetter("bank", &pb.DeadLettersResponse{Table: "understudy.timer.payout",
			Key: []byte("ada/1"), Attempts: 20, Task: "payout", IdempotencyKey: "678e", RequestJson: request})}

		var table strings.Builder
		letters.table(&table)
		if !strings.Contains(table.String(), want.table) {
			t.Errorf("the table lacks %s:\n%s", want.table, &table)
		}
		if encoded, err := json.Marshal(letters); err != nil || !strings.Contains(string(encoded), want.json) {
			t.Errorf("got %s, %v; want %s in it", encoded, err, want.json)
		}
	}
}

func TestPendingTaskShowsItsErrorAsText(t *testing.T) {
	letters := deadLetters{
		newDeadLetter("bank", &pb.DeadLettersResponse{Key: []byte("ada/1"), Task: "payout", Running: true}),
		newDeadLetter("bank", &pb.DeadLettersResponse{Key: []byte("ada/2"), Task: "payout", Attempts: 3,
			Code: uint32(codes.Unknown), Error: "503\n\x1b[2Jbank"}),
	}
	var table strings.Builder
	letters.table(&table)

	want := regexp.MustCompile(`^GROUP.*\n.*"ada / 1" +- .* running, .*\n` +
		`.*"ada / 2" +Unknown .* attempt 3, error "503\\n\\x1b\[2Jbank", .*\n$`)
	if !want.MatchString(table.String()) {
		t.Errorf("got the table:\n%s", &table)
	}
}
