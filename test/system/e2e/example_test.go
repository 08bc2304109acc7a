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
	client, err := election.Dial([]string{etcd.Addr}, nil, "", "")
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	const group = `{"group": {"id": "1"}}`
	for key, value := range map[string]string{"/team/bank/record": group, "/team/bank-eu/record": group,
		"/team/new/replicas/record": group, "/team/not-created/record": "{}", "/understudy/chat/record": group} {
		if _, err := client.Put(ctx, key, value); err != nil {
			log.Panic(err)
		}
	}

	fmt.Println(election.NewEtcdStore(client).ListGroups(ctx))
	fmt.Println(election.NewEtcdStore(client, election.WithPrefix("/team/")).ListGroups(ctx))
	// Output:
	// [chat] <nil>
	// [bank bank-eu] <nil>
}
