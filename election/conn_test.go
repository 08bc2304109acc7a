package election

import (
	"slices"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// connect returns an EtcdConn, and a function that returns the current client of one of its groups.
func connect(t *testing.T, endpoint, user string) (*EtcdConn, func() *clientv3.Client) {
	t.Helper()
	c, err := Connect([]string{endpoint}, nil, user, user)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c, c.Open("g", Config{}).(*election).backend.(*etcd).client
}

func TestConnsShareClientUntilLastCloses(t *testing.T) {
	first, firstClient := connect(t, "127.0.0.1:1", "")
	second, secondClient := connect(t, "127.0.0.1:1", "")
	_, otherEndpoint := connect(t, "127.0.0.1:2", "")
	_, otherUser := connect(t, "127.0.0.1:1", "ada")
	shared := firstClient()
	if secondClient() != shared || otherEndpoint() == shared || otherUser() == shared {
		t.Fatal("want a shared client exactly for equal endpoints and credentials")
	}
	_ = first.Close()
	_ = first.Close()
	if shared.Ctx().Err() != nil {
		t.Fatal("the client was closed while in use")
	}
	_ = second.Close()
	if shared.Ctx().Err() == nil {
		t.Error("the client outlives its last user")
	}
	if _, client := connect(t, "127.0.0.1:1", ""); client() == shared {
		t.Error("a closed client was reused")
	}
}

func TestSetEndpointsMovesOnlyItsOwnGroups(t *testing.T) {
	moving, moved := connect(t, "127.0.0.1:1", "")
	_, stayed := connect(t, "127.0.0.1:1", "")
	if err := moving.SetEndpoints([]string{"127.0.0.1:2"}); err != nil {
		t.Fatal(err)
	}
	if got := moved().Endpoints(); !slices.Equal(got, []string{"127.0.0.1:2"}) {
		t.Errorf("the moved group uses %v", got)
	}
	if got := stayed().Endpoints(); !slices.Equal(got, []string{"127.0.0.1:1"}) || stayed().Ctx().Err() != nil {
		t.Errorf("the other group uses %v; its client's error is %v", got, stayed().Ctx().Err())
	}
	if err := moving.SetEndpoints(nil); err == nil || moved().Ctx().Err() != nil {
		t.Errorf("without endpoints: got %v, want an error and an open client", err)
	}
	_ = moving.Close()
	if moving.SetEndpoints([]string{"127.0.0.1:3"}) == nil {
		t.Error("a closed connection acquired a client")
	}
}
