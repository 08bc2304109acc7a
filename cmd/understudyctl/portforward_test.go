//go:build unix

package main

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A script stands in for kubectl, because a real port-forward needs a kubelet.
func TestPodsAreReachedThroughKubectl(t *testing.T) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	pod := grpc.NewServer()
	go func() { _ = pod.Serve(lis) }()
	defer pod.Stop()
	dir := t.TempDir()
	script := fmt.Sprintf(`#!/bin/sh
echo "$@" >>%s/calls
[ "$4" = pod/bank-0 ] || { echo "pod not found" >&2; exit 1; }
echo "Forwarding from %s -> 8444"
exec sleep 600
`, dir, lis.Addr())
	if err := os.WriteFile(filepath.Join(dir, "kubectl"), []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	g := &group{cluster: cluster{globalFlags: &globalFlags{insecure: true}, forwarder: newPortForwarder("shop")}}
	defer g.forwarder.close()
	call := func(name string) error {
		conn, err := g.dialPeer(election.Replica{Member: election.Member{Name: name, Incarnation: 1},
			PeerAddr: "192.0.2.1:8444"})
		if err == nil {
			defer conn.Close()
			_, err = pb.NewAdminClient(conn).Status(t.Context(), new(pb.StatusRequest))
		}
		return err
	}

	for range 2 {
		if err := call("bank-0"); status.Code(err) != codes.Unimplemented {
			t.Errorf("got %v, want the pod's response", err)
		}
	}
	const want = "port-forward --namespace=shop --address=127.0.0.1 pod/bank-0 :8444\n"
	if calls, _ := os.ReadFile(filepath.Join(dir, "calls")); string(calls) != want {
		t.Errorf("kubectl ran with %q, want once with %q", calls, want)
	}
	if err := call("bank-1"); !strings.Contains(fmt.Sprint(err), "pod not found") {
		t.Errorf("got %v, want kubectl's error", err)
	}
}
