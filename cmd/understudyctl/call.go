package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/url"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/understudy-rpc/understudy/internal/inspect"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport"
)

func newCall(flags *globalFlags) *cobra.Command {
	var clientTLS tlsFiles
	var headers []string
	var shard, principal string
	cmd := &cobra.Command{
		Use:   "call SERVICE METHOD [REQUEST]",
		Short: "Call a method with a request in JSON",
		Long: `call sends REQUEST to a method, and prints each response as one line of JSON. METHOD is a full name, or
its end if that is unique. REQUEST defaults to {}, and - reads it from the standard input. For a
client-streaming method it is a sequence of JSON values. --timeout also ends a stream.

call fetches the method's descriptor from a primary, which requires an operator certificate: see
--peers-cert. It then calls the service as any client does, so the service's own authentication
applies: see --client-cert, --header and --principal.`,
		Example: `  understudyctl call bank Deposit '{"account": "alice", "amount": 5}'
  understudyctl call bank bank.v1.Bank/Total --group bank.s1 --header "authorization=Bearer $TOKEN"`,
		Args: usage(cobra.RangeArgs(2, 3)),
		RunE: func(cmd *cobra.Command, args []string) error {
			creds := insecure.NewCredentials()
			input := io.Reader(strings.NewReader("{}"))
			if clientTLS.isSet() {
				config, err := clientTLS.config()
				if err != nil {
					return usageError{fmt.Errorf("load client certificates: %w", err)}
				}
				creds = credentials.NewTLS(config)
				if len(config.Certificates) > 0 && !cmd.Flags().Changed("principal") {
					principal = transport.CertificatePrincipal(config.Certificates[0].Leaf)
				}
			}
			if len(args) == 3 && args[2] == "-" {
				input = cmd.InOrStdin()
			} else if len(args) == 3 {
				input = strings.NewReader(args[2])
			}
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				m, err := g.findMethod(ctx, args[1])
				if err != nil {
					return err
				}
				requests, err := m.parseRequests(input)
				if err != nil {
					return usageError{fmt.Errorf("request of %s: %w", m.name, err)}
				}
				declare := transport.WithPrincipal(func(context.Context) string { return principal })
				conn, err := grpc.NewClient("replicated:///"+url.PathEscape(g.name), append(
					transport.DialOptions(transport.WithStore(g.groups), declare), grpc.WithTransportCredentials(creds),
					g.dialOption())...)
				if err != nil {
					return err
				}
				defer conn.Close()
				ctx = metadata.NewOutgoingContext(ctx, parseHeaders(headers))
				err = m.call(ctx, conn, requests, cmd.OutOrStdout(), transport.CallGroup(shard))
				if s, ok := status.FromError(err); ok && err != nil {
					hint := ""
					if !clientTLS.isSet() && strings.Contains(s.Message(), "server preface") {
						hint = "; if the client port uses TLS, set --client-ca, --client-cert and --client-key"
					}
					return fmt.Errorf("%v: %s%s", s.Code(), oneLine(s.Message()), hint)
				}
				return err
			})
		},
	}
	clientTLS.register(cmd.Flags(), "client", "the service's client port")
	cmd.Flags().StringArrayVar(&headers, "header", nil, "metadata for the call, as `name=value`; repeatable")
	cmd.Flags().StringVar(&principal, "principal", "",
		"the `name` as which the service identifies the caller (default: derived from --client-cert)")
	cmd.Flags().StringVar(&shard, "group", "", "the `group` of a sharded service that runs a method without keys")
	return cmd
}

// remoteMethod is a method whose descriptor comes from a replica.
type remoteMethod struct {
	name  string // as in gRPC
	desc  protoreflect.MethodDescriptor
	types *dynamicpb.Types
}

// findMethod asks the groups of a service for a method's descriptor until one responds.
func (g *group) findMethod(ctx context.Context, name string) (*remoteMethod, error) {
	s := &liveSource{group: g}
	attempt := 0
	defer s.close()
	var resp *pb.InspectResponse
	err := s.visit(ctx, func(owners []string, inspect inspectFunc) (err error) {
		req := &pb.InspectRequest{Method: name}
		if groups := slices.Compact(slices.Sorted(slices.Values(owners))); len(groups) > 0 {
			req.Group = groups[attempt%len(groups)]
		}
		attempt++
		resp, err = inspect(req)
		return err
	})
	if err != nil {
		return nil, err
	}
	set := new(descriptorpb.FileDescriptorSet)
	if err := proto.Unmarshal(resp.GetMethodFiles(), set); err != nil {
		return nil, err
	}
	files, err := protodesc.FileOptions{AllowUnresolvable: true}.NewFiles(set)
	if err != nil {
		return nil, err
	}
	found, _ := files.FindDescriptorByName(inspect.MethodName(resp.GetMethod()))
	desc, ok := found.(protoreflect.MethodDescriptor)
	if !ok {
		return nil, fmt.Errorf("the replica's descriptors do not define %s", resp.GetMethod())
	}
	return &remoteMethod{resp.GetMethod(), desc, dynamicpb.NewTypes(files)}, nil
}

// parseRequests reads all requests before any is sent, so that a typo changes nothing.
func (m *remoteMethod) parseRequests(input io.Reader) (requests []proto.Message, _ error) {
	for values := json.NewDecoder(input); ; {
		var value json.RawMessage
		if err := values.Decode(&value); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		request := dynamicpb.NewMessage(m.desc.Input())
		if err := (protojson.UnmarshalOptions{Resolver: m.types}).Unmarshal(value, request); err != nil {
			return nil, err
		}
		requests = append(requests, request)
	}
	if len(requests) != 1 && !m.desc.IsStreamingClient() {
		return nil, fmt.Errorf("got %d JSON values, want one", len(requests))
	}
	return requests, nil
}

func (m *remoteMethod) call(
	ctx context.Context, conn *grpc.ClientConn, requests []proto.Message, out io.Writer, option grpc.CallOption,
) error {
	reply := dynamicpb.NewMessage(m.desc.Output())
	printReply := func() error {
		b, err := protojson.MarshalOptions{Resolver: m.types}.Marshal(reply)
		if err != nil {
			return fmt.Errorf("the call was executed, but its response cannot be printed: %w", err)
		}
		return printJSON(out, json.RawMessage(b))
	}
	desc := &grpc.StreamDesc{ClientStreams: m.desc.IsStreamingClient(), ServerStreams: m.desc.IsStreamingServer()}
	if !desc.ClientStreams && !desc.ServerStreams {
		if err := conn.Invoke(ctx, m.name, requests[0], reply, option); err != nil {
			return err
		}
		if err := transport.Flush(ctx, conn); err != nil { // a one-way call has only been queued
			return err
		}
		return printReply()
	}
	stream, err := conn.NewStream(ctx, desc, m.name, option)
	if err != nil {
		return err
	}
	go func() {
		for _, request := range requests {
			if stream.SendMsg(request) != nil { // RecvMsg returns the cause
				return
			}
		}
		_ = stream.CloseSend()
	}()
	for {
		if err := stream.RecvMsg(reply); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := printReply(); err != nil || !desc.ServerStreams {
			return err
		}
	}
}
