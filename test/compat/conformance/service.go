package main

import (
	"context"
	"encoding/base64"
	"errors"
	"io"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	grpcstatus "google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	pb "github.com/understudy-rpc/understudy/test/compat/conformance/generated/connectrpc/conformance/v1"
)

// service implements ConformanceService. Each request defines its response, which echoes the
// request.
type service struct {
	pb.UnimplementedConformanceServiceServer
}

func (service) Unary(ctx context.Context, req *pb.UnaryRequest) (*pb.UnaryResponse, error) {
	p, err := unaryResponse(ctx, req.GetResponseDefinition(), req)
	return &pb.UnaryResponse{Payload: p}, err
}

func (service) ClientStream(stream pb.ConformanceService_ClientStreamServer) error {
	var all []proto.Message
	var def *pb.UnaryResponseDefinition
	for {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		all = append(all, req)
		if len(all) == 1 {
			def = req.GetResponseDefinition()
		}
	}
	p, err := unaryResponse(stream.Context(), def, all...)
	if err != nil {
		return err
	}
	return stream.SendAndClose(&pb.ClientStreamResponse{Payload: p})
}

func (service) ServerStream(req *pb.ServerStreamRequest, stream pb.ConformanceService_ServerStreamServer) error {
	a := responder{def: req.GetResponseDefinition(), send: func(p *pb.ConformancePayload) error {
		return stream.Send(&pb.ServerStreamResponse{Payload: p})
	}}
	if err := setMetadata(stream.Context(), a.def); err != nil {
		return err
	}
	return a.finish(requestInfo(stream.Context(), req))
}

func (service) BidiStream(stream pb.ConformanceService_BidiStreamServer) error {
	ctx := stream.Context()
	a := responder{send: func(p *pb.ConformancePayload) error {
		return stream.Send(&pb.BidiStreamResponse{Payload: p})
	}}
	var all []proto.Message
	for first, fullDuplex := true, false; ; first = false {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		all = append(all, req)
		if first {
			a.def = req.GetResponseDefinition()
			fullDuplex = req.GetFullDuplex()
			if err := setMetadata(ctx, a.def); err != nil {
				return err
			}
		}
		if !fullDuplex {
			continue
		}
		if a.sent == len(a.def.GetResponseData()) {
			break
		}
		info := requestInfo(ctx, all...)
		if a.sent > 0 {
			info = &pb.ConformancePayload_RequestInfo{Requests: info.GetRequests()}
		}
		if err := a.next(info); err != nil {
			return err
		}
		all = nil
	}
	return a.finish(requestInfo(ctx, all...))
}

// responder sends the responses of one stream.
type responder struct {
	def  *pb.StreamResponseDefinition
	send func(*pb.ConformancePayload) error
	sent int
}

func (a *responder) next(info *pb.ConformancePayload_RequestInfo) error {
	time.Sleep(time.Duration(a.def.GetResponseDelayMs()) * time.Millisecond)
	a.sent++
	return a.send(&pb.ConformancePayload{Data: a.def.GetResponseData()[a.sent-1], RequestInfo: info})
}

// finish sends the remaining responses and returns the final status. Only the call's first response
// or error carries info.
func (a *responder) finish(info *pb.ConformancePayload_RequestInfo) error {
	if a.sent > 0 {
		info = nil
	}
	for a.sent < len(a.def.GetResponseData()) {
		if err := a.next(info); err != nil {
			return err
		}
		info = nil
	}
	return failure(a.def.GetError(), info)
}

// unaryResponse builds the response of a unary or client-streaming method.
func unaryResponse(
	ctx context.Context, def *pb.UnaryResponseDefinition, all ...proto.Message,
) (*pb.ConformancePayload, error) {
	if err := setMetadata(ctx, def); err != nil {
		return nil, err
	}
	time.Sleep(time.Duration(def.GetResponseDelayMs()) * time.Millisecond)
	info := requestInfo(ctx, all...)
	if err := failure(def.GetError(), info); err != nil {
		return nil, err
	}
	return &pb.ConformancePayload{Data: def.GetResponseData(), RequestInfo: info}, nil
}

func setMetadata(ctx context.Context, def interface {
	GetResponseHeaders() []*pb.Header
	GetResponseTrailers() []*pb.Header
}) error {
	if err := grpc.SetHeader(ctx, toMetadata(def.GetResponseHeaders())); err != nil {
		return err
	}
	return grpc.SetTrailer(ctx, toMetadata(def.GetResponseTrailers()))
}

// failure converts e to a gRPC error with info in its details.
func failure(e *pb.Error, info *pb.ConformancePayload_RequestInfo) error {
	if e == nil {
		return nil
	}
	s := &status.Status{Code: int32(e.GetCode()), Message: e.GetMessage(), Details: e.GetDetails()}
	if info != nil {
		s.Details = append(s.Details, packed(info))
	}
	return grpcstatus.ErrorProto(s)
}

// requestInfo describes the received requests, headers and timeout for the runner.
func requestInfo(ctx context.Context, all ...proto.Message) *pb.ConformancePayload_RequestInfo {
	md, _ := metadata.FromIncomingContext(ctx)
	info := &pb.ConformancePayload_RequestInfo{RequestHeaders: fromMetadata(md)}
	if at, ok := ctx.Deadline(); ok {
		info.TimeoutMs = proto.Int64(time.Until(at).Milliseconds())
	}
	for _, m := range all {
		info.Requests = append(info.Requests, packed(m))
	}
	return info
}

func packed(m proto.Message) *anypb.Any {
	a, err := anypb.New(m)
	if err != nil {
		panic(err) // unreachable: m was just unmarshaled
	}
	return a
}

// Binary metadata is base64 in the runner's messages.

func toMetadata(headers []*pb.Header) metadata.MD {
	md := metadata.MD{}
	for _, h := range headers {
		for _, v := range h.GetValue() {
			if strings.HasSuffix(strings.ToLower(h.GetName()), "-bin") {
				b, err := base64.RawStdEncoding.DecodeString(strings.TrimRight(v, "="))
				if err != nil {
					panic(err)
				}
				v = string(b)
			}
			md.Append(h.GetName(), v)
		}
	}
	return md
}

func fromMetadata(md metadata.MD) []*pb.Header {
	var headers []*pb.Header
	for name, values := range md {
		h := &pb.Header{Name: name}
		for _, v := range values {
			if strings.HasSuffix(name, "-bin") {
				v = base64.RawStdEncoding.EncodeToString([]byte(v))
			}
			h.Value = append(h.Value, v)
		}
		headers = append(headers, h)
	}
	return headers
}
