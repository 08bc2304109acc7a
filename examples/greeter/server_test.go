package main

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

func TestHelloReachesServer(t *testing.T) {
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = etcd.Stop() }()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	served := make(chan error)
	go func() { served <- serve(ctx, etcd.Addr, "a") }()

	// Calls may fail until the replica has created the group.
	var out strings.Builder
	err = process.Poll(ctx, time.Minute, func() error { return hello(ctx, etcd.Addr, "Ada", &out) })
	cancel()
	serveErr := <-served
	if want := "Hello Ada, greeting 1\n"; err != nil || out.String() != want {
		t.Errorf("hello printed %q, %v; want %q (serve returned %v)", out.String(), err, want, serveErr)
	}
}
