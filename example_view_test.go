package understudy_test

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

var emails = understudy.NewTable[*wrapperspb.StringValue]("emails") // by user

type lengthOrder struct {
	Length int `sort:"desc"`
	Email  string
}

var byLength = understudy.NewIndexFunc(emails, 0,
	func(_ understudy.Path, email *wrapperspb.StringValue) (lengthOrder, bool) {
		return lengthOrder{len(email.Value), email.Value}, email.Value != ""
	})

// A computed index sorts by values that the rows do not store, and may omit rows.
func ExampleNewIndexFunc() {
	call, stop := serveTable(func(ctx context.Context, _ string) error {
		emails.Put(ctx, "ada", wrapperspb.String("ada@example.com"))
		emails.Put(ctx, "alan", wrapperspb.String(""))
		emails.Put(ctx, "grace", wrapperspb.String("grace@example.com"))
		for user, email := range byLength.Scan(ctx, "") {
			fmt.Println(user, email.Value)
		}
		return nil
	})
	defer stop()
	must(call(""))
	// Output:
	// grace grace@example.com
	// ada ada@example.com
}

var byAddress = understudy.NewIndexFunc(emails, 0,
	func(_ understudy.Path, email *wrapperspb.StringValue) (string, bool) {
		return strings.ToLower(email.Value), email.Value != ""
	})

// A handler keeps a value unique by scanning for it first. Its keys cover all rows of the scan, so
// no other call can add the value in between.
func ExampleNewIndexFunc_unique() {
	call, stop := serveTable(func(ctx context.Context, request string) error {
		user, email, _ := strings.Cut(request, " ")
		key := understudy.Key(user)
		for other := range byAddress.ScanKeys(ctx, "", understudy.Equal(strings.ToLower(email))) {
			if other != key {
				return status.Error(codes.AlreadyExists, "the address is in use")
			}
		}
		emails.Put(ctx, key, wrapperspb.String(email))
		return nil
	})
	defer stop()
	fmt.Println(status.Code(call("ada ada@example.com")))
	fmt.Println(status.Code(call("ada Ada@example.com")))
	fmt.Println(status.Code(call("eve ADA@example.com")))
	// Output:
	// OK
	// OK
	// AlreadyExists
}

// perSection adds up the rows "user/section/page" of each user, by section.
var perSection = understudy.NewSum(visits, 1,
	func(key understudy.Path, count *wrapperspb.Int64Value) (string, int64, bool) {
		return understudy.SplitKey(key)[1], count.Value, count.Value > 0
	})

// The totals follow every write, including those of the running call.
func ExampleSum() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		visits.Put(ctx, understudy.Key(user, "shop", "cart"), wrapperspb.Int64(30))
		visits.Put(ctx, understudy.Key(user, "shop", "orders"), wrapperspb.Int64(7))
		visits.Put(ctx, understudy.Key(user, "help", "returns"), wrapperspb.Int64(1))
		fmt.Printf("%+v\n", perSection.Get(ctx, understudy.Key(user), "shop"))

		visits.Delete(ctx, understudy.Key(user, "shop", "cart"))
		for section, total := range perSection.Scan(ctx, understudy.Key(user)) {
			fmt.Printf("%s %+v\n", section, total)
		}
		return nil
	})
	defer stop()
	must(call("ada"))
	// Output:
	// {Count:2 Sum:37}
	// help {Count:1 Sum:1}
	// shop {Count:1 Sum:7}
}

// Each call returns one page, and the token with which the client asks for the next.
func ExampleTable_Page() {
	var token string
	call, stop := serveTable(func(ctx context.Context, user string) error {
		if token == "" {
			for day := range int64(3) {
				visits.Put(ctx, understudy.Key(user, day), wrapperspb.Int64(10+day))
			}
		}

		var rows []*wrapperspb.Int64Value
		rows, token = visits.Page(ctx, understudy.Key(user), 2, token)
		for _, count := range rows {
			fmt.Println(count.Value)
		}
		fmt.Println("more:", token != "")
		return nil
	})
	defer stop()
	must(call("ada"))
	must(call("ada"))
	// Output:
	// 10
	// 11
	// more: true
	// 12
	// more: false
}

// A page of an index takes the options of a scan.
func ExampleIndex_Page() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		for page, count := range map[string]int64{"home": 7, "help": 1, "cart": 30} {
			visits.Put(ctx, understudy.Key(user, page), wrapperspb.Int64(count))
		}
		first, token := mostVisited.Page(ctx, understudy.Key(user), 2, "", understudy.Reverse())
		second, _ := mostVisited.Page(ctx, understudy.Key(user), 2, token, understudy.Reverse())
		fmt.Println(first[0].Value, first[1].Value, "and then", second[0].Value)
		return nil
	})
	defer stop()
	must(call("ada"))
	// Output: 1 7 and then 30
}

// A scan is a snapshot. A loop that changes rows which it has yet to reach gets each row itself.
func ExampleTable_ScanKeys() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		for day := range 3 {
			visits.Put(ctx, understudy.Key(user, day), wrapperspb.Int64(1))
		}

		last := understudy.Key(user, 2)
		for key := range visits.ScanKeys(ctx, understudy.Key(user)) {
			count, _ := visits.Get(ctx, key) // Scan would yield the last row without the additions
			fmt.Println(count.Value)
			if key != last {
				carried, _ := visits.Get(ctx, last)
				visits.Put(ctx, last, wrapperspb.Int64(carried.Value+count.Value))
			}
		}
		return nil
	})
	defer stop()
	must(call("ada"))
	// Output:
	// 1
	// 1
	// 3
}
