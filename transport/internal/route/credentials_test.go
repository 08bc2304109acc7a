package route

import (
	"errors"
	"net"
	"testing"

	"google.golang.org/grpc/balancer"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/traffic"
)

func TestClientLearnsThatAReplicaRejectsItsCertificate(t *testing.T) {
	bundle := meteredBundle{
		user:     balancer.BuildOptions{DialCreds: netfault.RejectedCredentials()},
		meter:    new(traffic.Meter),
		onAccept: func(net.Conn) {},
	}
	dialed, _ := net.Pipe()
	conn, _, err := bundle.TransportCredentials().ClientHandshake(t.Context(), "replica", dialed)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	// gRPC reads the server's preface while it writes its own, and reports the error of the write.
	go func() { _, _ = conn.Read(make([]byte, 1)) }()
	if _, err := conn.Write([]byte("preface")); !errors.Is(err, netfault.ErrRejected) {
		t.Errorf("Write() = %v, want the replica's alert", err)
	}
}
