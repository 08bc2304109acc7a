package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/interceptor"
	pb "github.com/understudy-rpc/understudy/test/conformance/generated/connectrpc/conformance/v1"
)

// serveClient makes the calls that the runner asks for, one after the other.
func serveClient(ctx context.Context) error {
	conns := map[string]*grpc.ClientConn{}
	defer func() {
		for _, conn := range conns {
			_ = conn.Close()
		}
	}()
	for {
		var asks pb.ClientCompatRequest
		if err := read(&asks); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		target := fmt.Sprintf("replicated://%s:%d/%s", asks.GetHost(), asks.GetPort(), group)
		if conns[target] == nil {
			var err error
			if conns[target], err = dial(target, &asks); err != nil {
				return err
			}
		}
		says := &pb.ClientCompatResponse{TestName: asks.GetTestName()}
		if result, err := makeCall(ctx, conns[target], &asks); err != nil {
			says.Result = &pb.ClientCompatResponse_Error{Error: &pb.ClientErrorResult{Message: err.Error()}}
		} else {
			says.Result = &pb.ClientCompatResponse_Response{Response: result}
		}
		if err := write(says); err != nil {
			return err
		}
	}
}

func dial(target string, asks *pb.ClientCompatRequest) (*grpc.ClientConn, error) {
	creds := insecure.NewCredentials()
	if cert := asks.GetServerTlsCert(); len(cert) > 0 {
		c := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: asks.GetHost(), MinVersion: tls.VersionTLS12}
		if !c.RootCAs.AppendCertsFromPEM(cert) {
			return nil, errors.New("the server's certificate can't be read")
		}
		if own := asks.GetClientTlsCreds(); own != nil {
			pair, err := tls.X509KeyPair(own.GetCert(), own.GetKey())
			if err != nil {
				return nil, err
			}
			c.Certificates = []tls.Certificate{pair}
		}
		creds = credentials.NewTLS(c)
	}
	return grpc.NewClient(target, append(interceptor.DialOptions(), grpc.WithTransportCredentials(creds))...)
}

// call is one, and what has come of it.
type call struct {
	ctx    context.Context
	cancel context.CancelFunc
	asks   *pb.ClientCompatRequest
	result *pb.ClientResponseResult
	opts   []grpc.CallOption
}

func makeCall(
	ctx context.Context, conn *grpc.ClientConn, asks *pb.ClientCompatRequest,
) (*pb.ClientResponseResult, error) {
	c := &call{asks: asks, result: &pb.ClientResponseResult{}}
	ctx = metadata.NewOutgoingContext(ctx, toMetadata(asks.GetRequestHeaders()))
	if asks.TimeoutMs != nil {
		var stop context.CancelFunc
		ctx, stop = context.WithTimeout(ctx, time.Duration(asks.GetTimeoutMs())*time.Millisecond)
		defer stop()
	}
	c.ctx, c.cancel = context.WithCancel(ctx)
	defer c.cancel()
	if asks.GetCompression() == pb.Compression_COMPRESSION_GZIP {
		c.opts = append(c.opts, grpc.UseCompressor(gzip.Name))
	}
	client := pb.NewConformanceServiceClient(conn)
	switch asks.GetMethod() {
	case "Unary":
		return c.result, unary(c, client.Unary)
	case "Unimplemented":
		return c.result, unary(c, client.Unimplemented)
	case "ServerStream":
		return c.result, c.serverStream(client)
	case "ClientStream":
		return c.result, c.clientStream(client)
	case "BidiStream":
		return c.result, c.bothStream(client)
	}
	return nil, fmt.Errorf("there is no method %s", asks.GetMethod())
}

// sent is called when all was sent.
func (c *call) sent() {
	switch when := c.asks.GetCancel().GetCancelTiming().(type) {
	case *pb.ClientCompatRequest_Cancel_AfterCloseSendMs:
		time.AfterFunc(time.Duration(when.AfterCloseSendMs)*time.Millisecond, c.cancel)
	case nil:
		if c.asks.GetCancel() != nil {
			c.cancel()
		}
	}
}

// hears takes a message, or the call's end, and says whether there may be more.
func (c *call) hears(p *pb.ConformancePayload, err error) bool {
	switch {
	case errors.Is(err, io.EOF):
	case err != nil:
		s := status.Convert(err)
		c.result.Error = &pb.Error{Code: pb.Code(s.Code()), Message: proto.String(s.Message()),
			Details: s.Proto().GetDetails()}
	default:
		c.result.Payloads = append(c.result.Payloads, p)
		if n := c.asks.GetCancel().GetAfterNumResponses(); n > 0 && len(c.result.Payloads) == int(n) {
			c.cancel()
		}
	}
	return err == nil
}

func (c *call) metadata(header, trailer metadata.MD) {
	c.result.ResponseHeaders, c.result.ResponseTrailers = fromMetadata(header), fromMetadata(trailer)
}

// ends is for a stream that has ended.
func (c *call) ends(stream grpc.ClientStream) {
	header, _ := stream.Header()
	c.metadata(header, stream.Trailer())
}

// sendAll sends the messages, and closes. each is called after each.
func sendAll[Req any, PReq interface {
	*Req
	proto.Message
}](c *call, stream grpc.ClientStream, each func() bool) error {
	for i, m := range c.asks.GetRequestMessages() {
		req := PReq(new(Req))
		if err := m.UnmarshalTo(req); err != nil {
			return err
		}
		time.Sleep(time.Duration(c.asks.GetRequestDelayMs()) * time.Millisecond)
		if stream.SendMsg(req) != nil {
			c.result.NumUnsentRequests = int32(len(c.asks.GetRequestMessages()) - i)
			return nil
		}
		if !each() {
			return nil
		}
	}
	if _, ok := c.asks.GetCancel().GetCancelTiming().(*pb.ClientCompatRequest_Cancel_BeforeCloseSend); ok {
		c.cancel()
	}
	return stream.CloseSend()
}

func unary[Req, Resp any, PReq interface {
	*Req
	proto.Message
}](c *call, f func(context.Context, PReq, ...grpc.CallOption) (Resp, error)) error {
	req := PReq(new(Req))
	if err := c.asks.GetRequestMessages()[0].UnmarshalTo(req); err != nil {
		return err
	}
	var header, trailer metadata.MD
	c.sent()
	resp, err := f(c.ctx, req, append(c.opts, grpc.Header(&header), grpc.Trailer(&trailer))...)
	said, _ := any(resp).(interface{ GetPayload() *pb.ConformancePayload })
	if err != nil {
		c.hears(nil, err)
	} else {
		c.hears(said.GetPayload(), nil)
	}
	c.metadata(header, trailer)
	return nil
}

func (c *call) serverStream(client pb.ConformanceServiceClient) error {
	req := new(pb.ServerStreamRequest)
	if err := c.asks.GetRequestMessages()[0].UnmarshalTo(req); err != nil {
		return err
	}
	stream, err := client.ServerStream(c.ctx, req, c.opts...)
	if err != nil {
		c.hears(nil, err)
		return nil
	}
	c.sent()
	for more := true; more; {
		resp, err := stream.Recv()
		more = c.hears(resp.GetPayload(), err)
	}
	c.ends(stream)
	return nil
}

func (c *call) clientStream(client pb.ConformanceServiceClient) error {
	stream, err := client.ClientStream(c.ctx, c.opts...)
	if err != nil {
		c.hears(nil, err)
		return nil
	}
	if err := sendAll[pb.ClientStreamRequest](c, stream, func() bool { return true }); err != nil {
		return err
	}
	c.sent()
	resp, err := stream.CloseAndRecv()
	c.hears(resp.GetPayload(), err)
	c.ends(stream)
	return nil
}

func (c *call) bothStream(client pb.ConformanceServiceClient) error {
	stream, err := client.BidiStream(c.ctx, c.opts...)
	if err != nil {
		c.hears(nil, err)
		return nil
	}
	more := true
	receive := func() bool {
		resp, err := stream.Recv()
		more = c.hears(resp.GetPayload(), err)
		return more
	}
	each := func() bool { return true }
	if c.asks.GetStreamType() == pb.StreamType_STREAM_TYPE_FULL_DUPLEX_BIDI_STREAM {
		each = receive
	}
	if err := sendAll[pb.BidiStreamRequest](c, stream, each); err != nil {
		return err
	}
	c.sent()
	for more {
		receive()
	}
	c.ends(stream)
	return nil
}
