package understudy_test

import (
	"fmt"

	"github.com/understudy-rpc/understudy"
)

// A topic and a subscription get keys below that of their project. A method with the key option
// "name:{project=projects/*}/**" may use both rows, and they stay in one shard.
func ExampleResourceKey() {
	const resource = "{project=projects/*}/{resource=*/*}"
	topic := understudy.ResourceKey(resource, "projects/shop/topics/orders")
	subscription := understudy.ResourceKey(resource, "projects/shop/subscriptions/billing")

	fmt.Printf("%q\n", understudy.SplitKey(topic))
	fmt.Printf("%q\n", understudy.SplitKey(subscription))
	fmt.Println(topic == understudy.Key("projects/shop", "topics/orders"))
	// Output:
	// ["projects/shop" "topics/orders"]
	// ["projects/shop" "subscriptions/billing"]
	// true
}
