package system

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"net/http"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/counter"
)

// restateClient gives each call an idempotency key, so that Restate executes it once, however often
// the embedded client retries it.
type restateClient struct{ counter.CounterClient }

// idempotencyKey is the context key for the idempotency key of a call.
type idempotencyKey struct{}

func newRestateClient(cfg Target, timeout time.Duration) counter.CounterClient {
	transport := &http.Transport{Protocols: new(http.Protocols)}
	transport.Protocols.SetUnencryptedHTTP2(true)
	var nodes []counter.CounterClient
	for _, addr := range cfg.Servers {
		nodes = append(nodes, restateIngress{&http.Client{Transport: transport}, addr})
	}
	return restateClient{NewRetryingClient(nodes, timeout)}
}

// Add implements counter.CounterClient.
func (c restateClient) Add(
	ctx context.Context, in *counter.AddRequest, opts ...grpc.CallOption,
) (*counter.AddReply, error) {
	return c.CounterClient.Add(context.WithValue(ctx, idempotencyKey{}, rand.Text()), in, opts...)
}

// restateIngress calls the HTTP ingress of one node. It does not use the SDK's client, for the
// reason that ../restate gives.
type restateIngress struct {
	client *http.Client
	addr   string
}

// Add implements counter.CounterClient. It returns Unavailable if another attempt may succeed.
func (c restateIngress) Add(
	ctx context.Context, in *counter.AddRequest, _ ...grpc.CallOption,
) (*counter.AddReply, error) {
	body, err := proto.Marshal(in)
	if err != nil {
		return nil, err
	}
	url := "http://" + c.addr + "/restate/call/Counter/" + in.GetKey() + "/Add"
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	key, _ := ctx.Value(idempotencyKey{}).(string)
	request.Header.Set("Idempotency-Key", key)
	request.Header.Set("Content-Type", "application/proto")
	response, err := c.client.Do(request)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	switch {
	case err != nil:
		return nil, status.Error(codes.Unavailable, err.Error())
	case response.StatusCode >= http.StatusInternalServerError:
		return nil, status.Errorf(codes.Unavailable, "%s: %s", response.Status, body)
	case response.StatusCode != http.StatusOK:
		return nil, status.Errorf(codes.Unknown, "%s: %s", response.Status, body)
	}
	reply := new(counter.AddReply)
	return reply, proto.Unmarshal(body, reply)
}
