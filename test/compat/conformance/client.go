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
	pb "github.com/understudy-rpc/understudy/test/compat/conformance/generated/connectrpc/conformance/v1"
)

// serveClient executes the runner's call requests in sequence.
func serveClient(ctx context.Context) error {
	conns := map[string]*grpc.ClientConn{}
	defer func() {
		for _, conn := range conns {
			_ = conn.Close()
		}
	}()
	for {
		var spec pb.ClientCompatRequest
		if err := read(&spec); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		target := fmt.Sprintf("replicated://%s:%d/%s", spec.GetHost(), spec.GetPort(), group)
		if conns[target] == nil {
			var err error
			if conns[target], err = dial(target, &spec); err != nil {
				return err
			}
		}
		resp := &pb.ClientCompatResponse{TestName: spec.GetTestName()}
		if result, err := makeCall(ctx, conns[target], &spec); err != nil {
			resp.Result = &pb.ClientCompatResponse_Error{Error: &pb.ClientErrorResult{Message: err.Error()}}
		} else {
			resp.Result = &pb.ClientCompatResponse_Response{Response: result}
		}
		if err := write(resp); err != nil {
			return err
		}
	}
}

func dial(target string, spec *pb.ClientCompatRequest) (*grpc.ClientConn, error) {
	creds := insecure.NewCredentials()
	if cert := spec.GetServerTlsCert(); len(cert) > 0 {
		c := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: spec.GetHost(), MinVersion: tls.VersionTLS12}
		if !c.RootCAs.AppendCertsFromPEM(cert) {
			return nil, errors.New("cannot parse the server certificate")
		}
		if own := spec.GetClientTlsCreds(); own != nil {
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

// call holds the specification and the result of one RPC.
type call struct {
	ctx    context.Context
	cancel context.CancelFunc
	spec   *pb.ClientCompatRequest
	result *pb.ClientResponseResult
	opts   []grpc.CallOption
}

func makeCall(
	ctx context.Context, conn *grpc.ClientConn, spec *pb.ClientCompatRequest,
) (*pb.ClientResponseResult, error) {
	c := &call{spec: spec, result: &pb.ClientResponseResult{}}
	ctx = metadata.NewOutgoingContext(ctx, toMetadata(spec.GetRequestHeaders()))
	if spec.TimeoutMs != nil {
		var stop context.CancelFunc
		ctx, stop = context.WithTimeout(ctx, time.Duration(spec.GetTimeoutMs())*time.Millisecond)
		defer stop()
	}
	c.ctx, c.cancel = context.WithCancel(ctx)
	defer c.cancel()
	if spec.GetCompression() == pb.Compression_COMPRESSION_GZIP {
		c.opts = append(c.opts, grpc.UseCompressor(gzip.Name))
	}
	client := pb.NewConformanceServiceClient(conn)
	switch spec.GetMethod() {
	case "Unary":
		return c.result, unary(c, client.Unary)
	case "Unimplemented":
		return c.result, unary(c, client.Unimplemented)
	case "ServerStream":
		return c.result, c.serverStream(client)
	case "ClientStream":
		return c.result, c.clientStream(client)
	case "BidiStream":
		return c.result, c.bidiStream(client)
	}
	return nil, fmt.Errorf("unknown method %s", spec.GetMethod())
}

// scheduleCancel applies any cancellation that the test case requests after the last send.
func (c *call) scheduleCancel() {
	switch when := c.spec.GetCancel().GetCancelTiming().(type) {
	case *pb.ClientCompatRequest_Cancel_AfterCloseSendMs:
		time.AfterFunc(time.Duration(when.AfterCloseSendMs)*time.Millisecond, c.cancel)
	case nil:
		if c.spec.GetCancel() != nil {
			c.cancel()
		}
	}
}

// record stores a response or the final status, and reports whether more responses may follow.
func (c *call) record(p *pb.ConformancePayload, err error) bool {
	switch {
	case errors.Is(err, io.EOF):
	case err != nil:
		s := status.Convert(err)
		c.result.Error = &pb.Error{Code: pb.Code(s.Code()), Message: proto.String(s.Message()),
			Details: s.Proto().GetDetails()}
	default:
		c.result.Payloads = append(c.result.Payloads, p)
		if n := c.spec.GetCancel().GetAfterNumResponses(); n > 0 && len(c.result.Payloads) == int(n) {
			c.cancel()
		}
	}
	return err == nil
}

func (c *call) metadata(header, trailer metadata.MD) {
	c.result.ResponseHeaders, c.result.ResponseTrailers = fromMetadata(header), fromMetadata(trailer)
}

// finish records the headers and trailers of a completed stream.
func (c *call) finish(stream grpc.ClientStream) {
	header, _ := stream.Header()
	c.metadata(header, stream.Trailer())
}

// sendAll sends all requests and closes the send direction. It calls each after every message, and
// stops if that returns false.
func sendAll[Req any, PReq interface {
	*Req
	proto.Message
}](c *call, stream grpc.ClientStream, each func() bool) error {
	for i, m := range c.spec.GetRequestMessages() {
		req := PReq(new(Req))
		if err := m.UnmarshalTo(req); err != nil {
			return err
		}
		time.Sleep(time.Duration(c.spec.GetRequestDelayMs()) * time.Millisecond)
		if stream.SendMsg(req) != nil {
			c.result.NumUnsentRequests = int32(len(c.spec.GetRequestMessages()) - i)
			return nil
		}
		if !each() {
			return nil
		}
	}
	if _, ok := c.spec.GetCancel().GetCancelTiming().(*pb.ClientCompatRequest_Cancel_BeforeCloseSend); ok {
		c.cancel()
	}
	return stream.CloseSend()
}

func unary[Req, Resp any, PReq interface {
	*Req
	proto.Message
}](c *call, f func(context.Context, PReq, ...grpc.CallOption) (Resp, error)) error {
	req := PReq(new(Req))
	if err := c.spec.GetRequestMessages()[0].UnmarshalTo(req); err != nil {
		return err
	}
	var header, trailer metadata.MD
	c.scheduleCancel()
	resp, err := f(c.ctx, req, append(c.opts, grpc.Header(&header), grpc.Trailer(&trailer))...)
	msg, _ := any(resp).(interface{ GetPayload() *pb.ConformancePayload })
	if err != nil {
		c.record(nil, err)
	} else {
		c.record(msg.GetPayload(), nil)
	}
	c.metadata(header, trailer)
	return nil
}

func (c *call) serverStream(client pb.ConformanceServiceClient) error {
	req := new(pb.ServerStreamRequest)
	if err := c.spec.GetRequestMessages()[0].UnmarshalTo(req); err != nil {
		return err
	}
	stream, err := client.ServerStream(c.ctx, req, c.opts...)
	if err != nil {
		c.record(nil, err)
		return nil
	}
	c.scheduleCancel()
	for more := true; more; {
		resp, err := stream.Recv()
		more = c.record(resp.GetPayload(), err)
	}
	c.finish(stream)
	return nil
}

func (c *call) clientStream(client pb.ConformanceServiceClient) error {
	stream, err := client.ClientStream(c.ctx, c.opts...)
	if err != nil {
		c.record(nil, err)
		return nil
	}
	if err := sendAll[pb.ClientStreamRequest](c, stream, func() bool { return true }); err != nil {
		return err
	}
	c.scheduleCancel()
	resp, err := stream.CloseAndRecv()
	c.record(resp.GetPayload(), err)
	c.finish(stream)
	return nil
}

func (c *call) bidiStream(client pb.ConformanceServiceClient) error {
	stream, err := client.BidiStream(c.ctx, c.opts...)
	if err != nil {
		c.record(nil, err)
		return nil
	}
	more := true
	receive := func() bool {
		resp, err := stream.Recv()
		more = c.record(resp.GetPayload(), err)
		return more
	}
	each := func() bool { return true }
	if c.spec.GetStreamType() == pb.StreamType_STREAM_TYPE_FULL_DUPLEX_BIDI_STREAM {
		each = receive
	}
	if err := sendAll[pb.BidiStreamRequest](c, stream, each); err != nil {
		return err
	}
	c.scheduleCancel()
	for more {
		receive()
	}
	c.finish(stream)
	return nil
}
