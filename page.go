package understudy

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// Page returns one page of the rows that [Table.Scan] would yield, and the token of the next page.
// next is empty if no row follows. Pass the size and the token of a list request (AIP-158)
// unchanged. An empty token selects the first page, and a size of 0 means 50. A page has at most
// 1,000 rows, and at most 1 MiB unless its only row is larger.
//
// A page continues after the last row of the previous one, even if that row is gone. A row that
// keeps its position is therefore listed once, whatever is written between the calls. A token is
// valid on every replica, and does not expire.
//
// A token can only narrow the scan, so a client cannot reach other rows by forging one. It is not
// secret: it contains the key and the sort values of the page's last row. The call fails with
// InvalidArgument if size is negative, or if the token is damaged or comes from another table, key,
// order or [Equal]. The size, [After] and [Before] may differ between the pages. The empty key
// lists one shard, so its token is also refused by another shard, and after a move of its slots.
func (t *Table[V]) Page(
	ctx context.Context, key Path, size int32, token string, opts ...ScanOption,
) (rows []V, next string) {
	q := tables.Query{Table: t.name, Key: string(key)}
	return t.page(ctx, q, tables.PageRequest{Size: int(size), Token: token}, opts)
}

// Page is like [Table.Page] for the rows that [Index.Scan] would yield. Two results of
// [NewIndexFunc] accept each other's tokens if their table, depth and types of values are equal.
func (x *Index[V]) Page(
	ctx context.Context, key Path, size int32, token string, opts ...ScanOption,
) (rows []V, next string) {
	q := tables.Query{Table: x.table.name, Index: x.index, Key: string(key)}
	return x.table.page(ctx, q, tables.PageRequest{Size: int(size), Token: token}, opts)
}

// page implements the methods Page of a table and of an index. q selects the rows, and opts narrow
// it.
func (t *Table[V]) page(ctx context.Context, q tables.Query, req tables.PageRequest, opts []ScanOption) ([]V, string) {
	applyScanOptions(&q, opts)

	// t.tx returns the handler's transaction. An error fails that, and with it the call. Page
	// decodes each row into a message from t.newValue, so each is a V.
	messages, next := t.tx(ctx).Page(q, req, t.newValue)

	rows := make([]V, len(messages))
	for i, m := range messages {
		rows[i] = m.(V)
	}
	return rows, next
}
