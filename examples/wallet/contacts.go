package main

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/wallet/walletpb"
)

var customersURL = flag.String("customers", "http://127.0.0.1:9000/customers", "the URL of the customer database")

var (
	contacts    = understudy.NewTable[*pb.Contact]("contacts")
	contactCopy = understudy.NewTask[*pb.Contact, *emptypb.Empty]("contact-copy", understudy.UniqueKeys)

	// changes has a row for each contact whose copy is not up to date. It is a table of its own,
	// because it must outlast an erased contact until the customer database has erased it too.
	changes = understudy.NewTable[*pb.Changes]("changes")
)

// SetContact stores the address, and has it copied.
func (wallet) SetContact(ctx context.Context, req *pb.Contact) (*emptypb.Empty, error) {
	if req.Email == "" {
		return nil, status.Error(codes.InvalidArgument, "a contact needs an address; EraseContact deletes it")
	}

	contacts.Put(ctx, understudy.Key(req.Account), &pb.Contact{Account: req.Account, Email: req.Email})
	noteChange(ctx, req.Account)
	return new(emptypb.Empty), nil
}

// EraseContact deletes the address. The customer database receives that as the newest change.
func (wallet) EraseContact(ctx context.Context, req *pb.EraseContactRequest) (*emptypb.Empty, error) {
	contacts.Delete(ctx, understudy.Key(req.Account))
	noteChange(ctx, req.Account)
	return new(emptypb.Empty), nil
}

// noteChange runs in each call that changes a contact.
func noteChange(ctx context.Context, account string) {
	c, _ := changes.Get(ctx, understudy.Key(account))
	// Newest identifies this change, and Started the one for which a task was last started.
	c.Newest = rand.Uint64()
	changes.Put(ctx, understudy.Key(account), c)

	// Run one task at a time, or an old address could arrive last. If one is pending, finishCopy
	// will see the newer change and start the next.
	if !contactCopy.IsPending(ctx, understudy.Key(account, c.Started)) {
		startCopy(ctx, account, c)
	}
}

func startCopy(ctx context.Context, account string, c *pb.Changes) {
	c.Started = c.Newest
	changes.Put(ctx, understudy.Key(account), c)

	contact, _ := contacts.Get(ctx, understudy.Key(account))
	contactCopy.Start(ctx, understudy.Key(account, c.Started), &pb.Contact{Account: account, Email: contact.Email})
}

// finishCopy is the task's function done.
func finishCopy(ctx context.Context, _ understudy.Path, sent *pb.Contact, _ *emptypb.Empty) error {
	key := understudy.Key(sent.Account)
	if c, _ := changes.Get(ctx, key); c.Newest != c.Started {
		startCopy(ctx, sent.Account, c)
		return nil
	}

	changes.Delete(ctx, key)
	markCopied(ctx, key)
	return nil
}

// markCopied runs in done, by when the contact may have been erased.
func markCopied(ctx context.Context, key understudy.Path) {
	if contact, exists := contacts.Get(ctx, key); exists {
		contact.Copied = true
		contacts.Put(ctx, key, contact)
	}
}

// sendContact replaces the customer database's record. An empty address deletes that record.
func sendContact(ctx context.Context, idempotencyKey string, contact *pb.Contact) (*emptypb.Empty, error) {
	fields := map[string]any{"account": contact.Account, "email": contact.Email}
	code, err := post(ctx, *customersURL, idempotencyKey, fields)
	if err == nil && code >= 300 {
		err = fmt.Errorf("the customer database has answered with status %d", code)
	}
	return nil, err
}
