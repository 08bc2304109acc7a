//go:build unix

package e2e

import (
	"context"
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// This example of package election is here because it needs the etcd server.
func Example_listGroups() {
	ctx := context.Background()
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{Change: useFastTimings})
	if err != nil {
		log.Panic(err)
	}
	defer func() { _ = etcd.Stop() }()
	client, err := election.Dial([]string{etcd.Addr})
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	for _, key := range []string{"/team/bank/id", "/team/bank-eu/id", "/team/new/replicas/id", "/understudy/chat/id"} {
		if _, err := client.Put(ctx, key, ""); err != nil {
			log.Panic(err)
		}
	}

	fmt.Println(election.NewEtcdStore(client).ListGroups(ctx))
	fmt.Println(election.NewEtcdStore(client, election.WithPrefix("/team/")).ListGroups(ctx))
	// Output:
	// [chat] <nil>
	// [bank bank-eu] <nil>
}
