// Package pb stands in for the reader's generated code. Only the use of Understudy is checked, so
// most messages share one type.
package pb

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"
)

type Message struct {
	proto.Message

	Account, Channel, Customer, Name, Queue, Seat, Symbol string
	Email, Holder, Mailbox, Text                          string
	PageToken, NextPageToken                              string

	After, Count, Credit, Id, LastId       uint64
	Amount, Balance, Cents, Dollars, Value int64
	Budget, Spent                          int64
	PageSize                               int32
	Released                               bool

	Due, Updated          *timestamppb.Timestamp
	Letter                *Message
	Accounts, Jobs, Locks []*Message

	LastPosting, Number uint64
	Postings, Unposted  []*Message
}

func (*Message) GetCents() int64     { return 0 }
func (*Message) GetCredit() uint32   { return 0 }
func (*Message) GetJobs() []*Message { return nil }
func (*Message) GetName() string     { return "" }

type (
	Account          = Message
	Article          = Message
	Batch            = Message
	Counts           = Message
	DepositRequest   = Message
	Depth            = Message
	HelloRequest     = Message
	Hold             = Message
	Job              = Message
	Letter           = Message
	Lock             = Message
	Market           = Message
	Page             = Message
	PostRequest      = Message
	PullRequest      = Message
	PullResponse     = Message
	SendRequest      = Message
	SubscribeRequest = Message
	Summary          = Message
	TakeRequest      = Message
	User             = Message
)

type UnimplementedLocksServer struct{}

type ListAllRequest struct{ After *Job }

type Progress struct {
	proto.Message

	Mailbox string
	Credit  uint64
	Sending *Letter
}

type HelloReply struct{ Message string }

func (*HelloReply) GetMessage() string { return "" }

const State_READY = 1

const (
	Bank_Get_FullMethodName           = ""
	Bank_Transfer_FullMethodName      = ""
	Greeter_SayHello_FullMethodName   = ""
	Ledger_Post_FullMethodName        = ""
	Mail_CountLetters_FullMethodName  = ""
	Mail_Pull_FullMethodName          = ""
	Mail_Send_FullMethodName          = ""
	Mail_StreamingPull_FullMethodName = ""
	Queue_Ack_FullMethodName          = ""
	Queue_Dequeue_FullMethodName      = ""
)

type (
	Chat_UploadServer         = grpc.ClientStreamingServer[Message, Message]
	Exchange_WatchDepthServer = grpc.ServerStreamingServer[Message]
	Mail_StreamingPullServer  = grpc.BidiStreamingServer[Message, Message]
	News_SubscribeServer      = grpc.ServerStreamingServer[Message]
)

type Client interface {
	Heartbeat(context.Context, *Message, ...grpc.CallOption) (*Message, error)
	ListAll(context.Context, *ListAllRequest, ...grpc.CallOption) (*Page, error)
	Post(context.Context, *Message, ...grpc.CallOption) (*Message, error)
	Publish(context.Context, *Message, ...grpc.CallOption) (*Message, error)
	Record(context.Context, *Message, ...grpc.CallOption) (*Message, error)
	SayHello(context.Context, *Message, ...grpc.CallOption) (*HelloReply, error)
	Settle(context.Context, *Message, ...grpc.CallOption) (*Message, error)
	Subscribe(context.Context, *Message, ...grpc.CallOption) (grpc.ServerStreamingClient[Message], error)
	Total(context.Context, *Message, ...grpc.CallOption) (*Message, error)
	Transfer(context.Context, *Message, ...grpc.CallOption) (*Message, error)
}

var NewGreeterClient, NewLedgerClient, NewNewsClient func(grpc.ClientConnInterface) Client

var RegisterBankServer, RegisterGreeterServer, RegisterGuestBookServer func(grpc.ServiceRegistrar, any)
var RegisterLocksServer, RegisterMailServer func(grpc.ServiceRegistrar, any)
