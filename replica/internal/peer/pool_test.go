package peer

import (
	"context"
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/timeouts"
)

func TestReplicaLearnsThatAPeerRejectsItsCertificate(t *testing.T) {
	pool := NewPool(Config{
		Clock:       clock.Monotonic(),
		Timeouts:    func() timeouts.Set { return timeouts.From(timeouts.Default) },
		Credentials: netfault.RejectedCredentials(),
		Dial: func(context.Context, string) (net.Conn, error) {
			conn, _ := net.Pipe()
			return conn, nil
		},
	})
	defer pool.Close()

	conn, err := pool.Conn("peer:1")
	if err != nil {
		t.Fatal(err)
	}

	err = conn.Invoke(t.Context(), "/test.Test/Call", nil, nil)
	if !strings.Contains(fmt.Sprint(err), netfault.ErrRejected.Error()) {
		t.Errorf("Invoke() = %v, want the peer's alert", err)
	}
}
