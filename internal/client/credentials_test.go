package client

import (
	"slices"
	"testing"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestMessageHasRepeatedCredentialsOnce(t *testing.T) {
	t.Parallel()
	ada := &pb.Credentials{Entries: []*pb.MetadataEntry{{Key: "ada"}}}
	eve := &pb.Credentials{Entries: []*pb.MetadataEntry{{Key: "eve"}}}
	calls := []*pb.Credentials{ada, ada, nil, ada, eve, nil, eve, ada}
	msg := new(pb.AttachRequest)
	for i, c := range calls {
		addMuxCall(msg, &pb.Frame{SeqNum: uint64(i + 1)}, &Request{Credentials: &Credentials{metadata: c}})
	}

	got := make([]*pb.Credentials, len(calls))
	for _, md := range msg.GetMetadata() {
		got[md.GetCallId()-1] = msg.GetCredentials()[md.GetCredentials()-1]
	}
	if !slices.Equal(got, calls) || len(msg.GetCredentials()) != 3 {
		t.Errorf("the calls have %v, from a list of %d; want %v, from 3", got, len(msg.GetCredentials()), calls)
	}
}

func TestCredentialsServeOnePromptAttemptOnTheirConnection(t *testing.T) {
	t.Parallel()
	var now time.Duration
	cl := &Client{elapsed: func() time.Duration { return now }}
	link := &Link{client: cl, conn: "first"}
	fresh := cl.NewCredentials(nil, link.conn)
	used := *fresh
	used.isUsed = true

	if !fresh.allowMux(link) || used.allowMux(link) || fresh.allowMux(&Link{client: cl, conn: "second"}) {
		t.Error("only unused credentials of the same connection may be multiplexed")
	}
	now += maxCredentialsAge
	if fresh.allowMux(link) || !(*Credentials)(nil).allowMux(link) {
		t.Error("only a call without credentials may be multiplexed after a long wait")
	}
}
