package ledger

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
)

// With tables, the ledger has one key, because its entries are totally ordered. Clients can also
// transfer between two accounts, each with its own key, and a timer refunds each transfer. Both run
// concurrently with each other and with the ledger's calls.

// request avoids generated code: Name is the payload and Oneofs holds the keys.
type request = typepb.Type

const (
	ledgerKey    = "ledger"
	keyHeader    = "ledger-key"
	accountCount = 8

	transferMethod = "/understudy.e2e.Journal/Transfer"
	primaryMethod  = "/understudy.e2e.Journal/TransferOnPrimary"
)

// jsonTable is a table whose rows are JSON.
type jsonTable = understudy.Table[*wrapperspb.BytesValue]

var (
	heads    = understudy.NewTable[*wrapperspb.BytesValue]("heads") // the state without its lists
	accounts = understudy.NewTable[*wrapperspb.BytesValue]("accounts")

	// pages keeps rows small: the additions at position n are appended to page n%len(pages).
	pages = func() (p [512]*jsonTable) {
		for i := range p {
			p[i] = understudy.NewTable[*wrapperspb.BytesValue](fmt.Sprint("page", i))
		}
		return p
	}()
)

// addition is what one update appended to the lists of the state.
type addition struct {
	Position    uint64  `json:"p"`
	Entries     []Entry `json:"e,omitempty"`
	NestedCalls []Call  `json:"n,omitempty"`
}

type account struct {
	Balance int64
	Pending int   // transfers from this account that await their refund
	Hash    int64 // depends on the order of the transfers
}

// UseTables makes the service keep its state in tables, without ballast, and returns the arguments
// for replica.New. Call it before serving.
func (svc *Service) UseTables() (replica.Kind, []replica.Option) {
	svc.tables = true
	return replica.Tables(allTables()...), []replica.Option{
		replica.WithKey(method, "oneofs"), replica.WithKey(lengthMethod, "oneofs"),
		replica.WithKey(chatMethod, keyHeader),
		replica.WithKey(transferMethod, "oneofs"), replica.WithKey(primaryMethod, "oneofs"),
		replica.WithPrimaryOnly(primaryMethod), replica.WithDeterministic(),
	}
}

func allTables() []understudy.Declaration {
	all := []understudy.Declaration{heads, accounts, chatLines, lineNumbers, lineCounts}
	for _, p := range pages {
		all = append(all, p)
	}
	return all
}

// updateRows calls change with a state whose lists are empty, and stores the result.
func updateRows(ctx context.Context, change func(*state)) {
	s := load[state](ctx, heads, ledgerKey)
	change(&s)
	page := pages[s.Length%uint64(len(pages))]
	row, _ := page.Get(ctx, ledgerKey)
	row.Value = append(row.Value, encode(addition{s.Length, s.Entries, s.NestedCalls})...)
	page.Put(ctx, ledgerKey, row)
	s.Entries = nil
	s.NestedCalls = nil
	heads.Put(ctx, ledgerKey, wrapperspb.Bytes(encode(s)))
}

// Transfer moves one unit between two random accounts of a service with tables. Some transfers
// fail on purpose.
func (c Client) Transfer(ctx context.Context) error {
	pair := rand.Perm(accountCount)
	in := &request{Oneofs: []string{fmt.Sprint(pair[0]), fmt.Sprint(pair[1])}}
	if rand.IntN(20) == 0 {
		in.Name = "injected failure"
	}
	return c.conn.Invoke(ctx, []string{transferMethod, primaryMethod}[rand.IntN(2)], in, new(emptypb.Empty))
}

var refundTimer = understudy.NewTimer("refund")

// transfer sets a timer that is due at once, even after a clock jump. It fails if in.Name is set.
func (*Service) transfer(ctx context.Context, in *request) (*emptypb.Empty, error) {
	from := in.Oneofs[0]
	to := in.Oneofs[1]
	refundTimer.Set(ctx, understudy.Key(from, to, understudy.Rand(ctx).Uint64()), time.Unix(1, 0))
	move(ctx, from, to, 1)
	if in.Name != "" {
		return nil, status.Error(codes.Aborted, in.Name)
	}
	return new(emptypb.Empty), nil
}

func refund(ctx context.Context, key understudy.Path) error {
	parts := strings.Split(string(key), "/")
	move(ctx, parts[0], parts[1], -1)
	return nil
}

// move waits for a side effect between the debit and the credit.
func move(ctx context.Context, fromKey, toKey string, units int) {
	from := load[account](ctx, accounts, fromKey)
	to := load[account](ctx, accounts, toKey)
	from.Balance -= int64(units)
	from.Pending += units
	accounts.Put(ctx, understudy.Path(fromKey), wrapperspb.Bytes(encode(from)))
	noise, _ := understudy.SideEffect(ctx, "noise", func(context.Context) ([]byte, error) { // any logged result will do
		time.Sleep(time.Millisecond)
		return []byte{byte(rand.Uint32())}, nil
	})
	to.Balance += int64(units)
	for _, b := range noise {
		to.Hash = 31*to.Hash + from.Hash + int64(b)
	}
	accounts.Put(ctx, understudy.Path(toKey), wrapperspb.Bytes(encode(to)))
}

// DumpTables is like Service.Dump after UseTables. ctx must come from Replica.ReadContext.
func DumpTables(ctx context.Context) Dump {
	s := load[state](ctx, heads, ledgerKey)
	d := Dump{Digest: s.Digest, Backward: s.Backward}
	byPosition := make([][]addition, s.Length+1)
	for _, page := range pages {
		row, _ := page.Get(ctx, ledgerKey)
		d.Digest = sha256.Sum256(append(d.Digest[:], row.Value...))
		for line := range bytes.Lines(row.Value) {
			a := decode[addition](line)
			byPosition[a.Position] = append(byPosition[a.Position], a)
		}
	}
	for _, a := range slices.Concat(byPosition...) {
		d.Entries = append(d.Entries, a.Entries...)
		d.NestedCalls = append(d.NestedCalls, a.NestedCalls...)
	}
	for _, row := range accounts.Scan(ctx, "") {
		a := decode[account](row.Value)
		d.Digest = sha256.Sum256(append(d.Digest[:], row.Value...))
		d.Balance += a.Balance
		d.PendingTransfers += max(a.Pending, -a.Pending)
	}
	return d
}

// load returns a row's value, or the zero value if there is no row.
func load[T any](ctx context.Context, t *jsonTable, key string) (v T) {
	if row, found := t.Get(ctx, understudy.Path(key)); found {
		v = decode[T](row.Value)
	}
	return v
}

// encode returns v as one line of JSON.
func encode(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	return append(b, '\n')
}

func decode[T any](b []byte) (v T) {
	if err := json.Unmarshal(b, &v); err != nil {
		panic(err)
	}
	return v
}
