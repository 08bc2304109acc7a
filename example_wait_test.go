package understudy_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

// A call waits until another has written the row that it needs.
func ExampleRetryOnChange() {
	call, stop := serveTable(func(ctx context.Context, request string) error {
		verb, name, _ := strings.Cut(request, " ")
		key := understudy.Key(name)
		if verb == "visit" {
			visits.Put(ctx, key, wrapperspb.Int64(1))
			return nil
		}
		count, _ := visits.Get(ctx, key)
		if count.Value == 0 {
			return understudy.RetryOnChange(status.Error(codes.NotFound, "no visitor"), 20*time.Second)
		}
		visits.Delete(ctx, key)
		return nil
	})
	defer stop()

	var wg sync.WaitGroup
	wg.Go(func() { fmt.Println("await:", call("await ada")) })
	must(call("visit ada"))
	wg.Wait()
	// Output: await: <nil>
}
