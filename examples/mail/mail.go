// Package mail implements an API with resource names, a request ID, a long poll and a bidirectional
// stream, and changes neither its .proto file nor its clients.
package mail

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/mail/mailpb"
	"github.com/understudy-rpc/understudy/replica"
)

// The templates have the same first capture, so the rows of a project share a root and a shard.
const (
	projectName = "projects/{project}"
	mailboxName = "projects/{project}/mailboxes/{mailbox}"
)

const pullTimeout = 20 * time.Second

var (
	letters = understudy.NewTable[*pb.Letter]("letters")               // project/mailbox/id
	lastIDs = understudy.NewTable[*wrapperspb.UInt64Value]("last-ids") // project/mailbox
)

// Tables lists the service's state.
var Tables = []understudy.Declaration{letters, lastIDs}

// MethodOptions declares every method of the API.
var MethodOptions = []replica.Option{
	replica.WithKey(pb.Mail_Send_FullMethodName, "mailbox:"+mailboxName),
	replica.WithKey(pb.Mail_Pull_FullMethodName, "mailbox:"+mailboxName),
	replica.WithKey(pb.Mail_StreamingPull_FullMethodName, "@first_message", "mailbox:"+mailboxName),
	replica.WithOrdered(pb.Mail_StreamingPull_FullMethodName),
	replica.WithKey(pb.Mail_CountLetters_FullMethodName, "parent:"+projectName),
	replica.WithReadOnly(pb.Mail_CountLetters_FullMethodName),
}

// Service implements the API.
type Service struct{ pb.UnimplementedMailServer }

// Send adds a letter to a mailbox.
func (Service) Send(ctx context.Context, req *pb.SendRequest) (*pb.Letter, error) {
	mailbox := understudy.ResourceKey(mailboxName, req.Mailbox)
	last, _ := lastIDs.Get(ctx, mailbox)
	last.Value++
	lastIDs.Put(ctx, mailbox, last)

	letter := &pb.Letter{Id: last.Value, Text: req.Text}
	letters.Put(ctx, understudy.Key(mailbox, letter.Id), letter)
	return letter, nil
}

// Pull removes the oldest letter, and waits for one if necessary.
func (Service) Pull(ctx context.Context, req *pb.PullRequest) (*pb.PullResponse, error) {
	for key, letter := range letters.Scan(ctx, understudy.ResourceKey(mailboxName, req.Mailbox)) {
		letters.Delete(ctx, key)
		return &pb.PullResponse{Letter: letter}, nil
	}
	return nil, understudy.RetryOnChange(understudy.ErrEmptyReply, pullTimeout)
}

// StreamingPull removes and sends letters while the client has granted credit.
//
// Its two goroutines share variables without a mutex, because only one runs at a time. Wait
// evaluates its condition again when they or the mailbox have changed.
//
// p holds all progress, and its type is in a .proto file of this service, mailpb/state.proto. A
// joining replica starts the handler from the top with the saved p, and reaches the same Recv, Wait
// or Send without writing anything. Send commits the deletion and may then block, so p.Sending
// keeps the letter until it returns.
func (Service) StreamingPull(stream pb.Mail_StreamingPullServer) error {
	ctx := stream.Context()
	p := new(pb.Progress)
	understudy.StreamState(ctx, p)
	if p.Mailbox == "" {
		first, err := stream.Recv()
		if err != nil {
			return err
		}
		p.Mailbox = first.Mailbox
		p.Credit = uint64(first.Credit)
	}
	mailbox := understudy.ResourceKey(mailboxName, p.Mailbox)

	var ended error
	understudy.Go(ctx, func(context.Context) {
		for ended == nil {
			req, err := stream.Recv()
			p.Credit += uint64(req.GetCredit())
			ended = err
		}
	})

	for {
		if p.Sending == nil { // otherwise a resumed handler repeats its Send
			err := understudy.Wait(ctx, understudy.NoTimeout, func() bool {
				canSend := p.Credit > 0 && oldest(ctx, mailbox) != nil
				return canSend || ended != nil
			})
			switch {
			case err != nil:
				return err
			case errors.Is(ended, io.EOF):
				return nil
			case ended != nil:
				return ended
			}

			p.Credit--
			p.Sending = oldest(ctx, mailbox)
			letters.Delete(ctx, understudy.Key(mailbox, p.Sending.Id))
		}

		if err := stream.Send(p.Sending); err != nil {
			return err
		}
		p.Sending = nil
	}
}

// oldest returns the first letter in a mailbox, or nil.
func oldest(ctx context.Context, mailbox understudy.Path) *pb.Letter {
	for _, letter := range letters.Scan(ctx, mailbox) {
		return letter
	}
	return nil
}

// CountLetters counts the letters in all mailboxes of a project.
func (Service) CountLetters(ctx context.Context, req *pb.CountLettersRequest) (*pb.CountLettersResponse, error) {
	resp := new(pb.CountLettersResponse)
	for range letters.ScanKeys(ctx, understudy.ResourceKey(projectName, req.Parent)) {
		resp.Count++
	}
	return resp, nil
}

// UseRequestID is a server interceptor that makes a request's ID its idempotency key (AIP-155).
func UseRequestID(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	r, ok := req.(interface{ GetRequestId() string })
	if !ok || r.GetRequestId() == "" {
		return next(ctx, req)
	}

	md, _ := metadata.FromIncomingContext(ctx)
	md.Set("idempotency-key", r.GetRequestId())
	return next(metadata.NewIncomingContext(ctx, md), req)
}
