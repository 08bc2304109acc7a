package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"net/url"
	"path"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// browsePageSize is the number of rows that the status page shows at a time.
const browsePageSize = 25

// rowPage is what the status page shows of a table.
type rowPage struct {
	Rows []pageRow
	Next []byte // the value of after for the next page, or nil
	// Elsewhere has the other shards that own a key for which the page has searched.
	Elsewhere []string
}

// pageRow is what the status page shows of a row.
type pageRow struct {
	row
	ShownKey *pageKey   `json:"shownKey"`
	Holds    []*pageKey `json:"holds,omitempty"` // the keys of a timer's handler, which Value then lacks
}

// newPageRow prepares a row of the given table for the status page. It takes the keys that a
// timer's handler locks out of the value, so that the page can show them like other keys.
func newPageRow(table string, r row) pageRow {
	// newPageKey splits a stored key into the names and integers that the page shows.
	shown := pageRow{row: r, ShownKey: newPageKey(string(r.key))}
	// The row of a timer is JSON, whose field "keys" cutKeys removes and returns.
	if tables.IsTimerTable(table) {
		var keys []string
		shown.Value, keys = cutKeys(r.Value)
		for _, key := range keys {
			shown.Holds = append(shown.Holds, newPageKey(key))
		}
	}
	return shown
}

// browse answers the status page's request for data. It returns the group's tables or, if the query
// names one, a page of its rows. The parameter key is a text to search for, and after is the last
// key of the previous page, in base64.
func (g *group) browse(ctx context.Context, query url.Values) (any, error) {
	// Read from the running group. alone keeps the read from covering all shards if a sharded
	// service has the group's name.
	s := &liveSource{group: g, alone: true}
	defer s.close()
	table := query.Get("table")
	if table == "" {
		return listTables(ctx, s)
	}

	after, err := base64.StdEncoding.DecodeString(query.Get("after"))
	if err != nil {
		return nil, fmt.Errorf("the address has an invalid position; search again: %w", err)
	}
	if query.Get("key") == "" {
		return readPage(ctx, s, table, []string{""}, string(after))
	}

	// The text can mean several stored keys. The probe asks the table which of them have rows.
	// result has those (found), the keys that the group has refused, and one such error (refusal).
	result, err := searchPage(tableProbe{ctx, s, table}, query.Get("key"))
	if err != nil {
		return nil, err
	}

	// A shard refuses the keys of other shards. Tell the operator which groups have those. If no
	// other group does and nothing was found, the refusal has another cause, and is the answer.
	var elsewhere []string
	if result.refused != nil {
		elsewhere = otherOwners(result.refused, g.name, g.serviceMap(ctx))
	}
	// A restored shard suspends its slots, and refuses their keys, until it has adopted them again.
	if result.found == nil && elsewhere == nil && result.refusal != nil { // such as that of a suspended slot
		return nil, result.refusal
	}

	page, err := readPage(ctx, s, table, outermost(result.found), string(after))
	page.Elsewhere = elsewhere
	return page, err
}

// searchPage returns the keys that match the text in the status page's search box. The text may
// have been copied from a command on the page, so searchPage also tries it without the quotes for a
// shell.
func searchPage(p tableProbe, text string) (keySearch, error) {
	// A text is ambiguous: BTC/USD can be one name or two. searchKey keeps the meanings that pass
	// the first probe, and looks below a key only if that passes the second.
	result, err := searchKey(text, p.hasRowsAtOrBelow, p.hasRowsBelow)
	unquoted, isQuoted := unquoteForShell(text)
	if err != nil || !isQuoted {
		return result, err
	}

	copied, err := searchKey(unquoted, p.hasRowsAtOrBelow, p.hasRowsBelow)
	return keySearch{found: slices.Concat(result.found, copied.found),
		refused: slices.Concat(result.refused, copied.refused), refusal: cmp.Or(result.refusal, copied.refusal)}, err
}

// outermost sorts keys, and omits each one that another covers, so that no row matches twice. A key
// covers itself and the keys below it, as a covers a/b.
func outermost(keys []string) (outer []string) {
	for _, key := range slices.Sorted(slices.Values(keys)) {
		if !slices.ContainsFunc(outer, func(other string) bool { return slot.Covers(other, key) }) {
			outer = append(outer, key)
		}
	}
	return outer
}

// readPage returns one page of the rows at and below each of keys in turn. It starts after the row
// whose key is after, unless that is empty. The empty key stands for the whole table.
func readPage(ctx context.Context, s source, table string, keys []string, after string) (page rowPage, _ error) {
	add := func(r row) error {
		page.Rows = append(page.Rows, newPageRow(table, r))
		return nil
	}

	// One row more than a page shows whether another page follows.
	for _, key := range keys {
		if len(page.Rows) > browsePageSize {
			break
		}
		// CheckBound fails unless after is empty, or is at or below key. The keys are sorted, so
		// one that precedes the key with after has had its rows on an earlier page.
		if tables.CheckBound(key, after) != nil {
			continue
		}

		// A scan omits the row at the key itself, so read that first.
		if key != "" && after == "" {
			own := &pb.InspectRequest{Table: table, Key: []byte(key), Exact: true}
			if _, err := scanRows(ctx, s, own, 1, add); err != nil { // at most 1 row
				return page, err
			}
		}
		below := &pb.InspectRequest{Table: table, Key: []byte(key), After: []byte(after)}
		if _, err := scanRows(ctx, s, below, browsePageSize+1, add); err != nil {
			return page, err
		}
		after = "" // the remaining keys start at their first row
	}

	if len(page.Rows) > browsePageSize {
		page.Rows = page.Rows[:browsePageSize]
		page.Next = page.Rows[browsePageSize-1].key
	}
	return page, nil
}

// otherOwners returns the groups that own the keys according to m, except group.
func otherOwners(keys []string, group string, m election.ShardMap) (owners []string) {
	// The group is not a shard, or its map could not be read.
	if m.IsZero() {
		return nil
	}

	for _, key := range keys {
		// A key hashes to a slot, and Owners has the index of each slot's group.
		owner := m.Groups[m.Owners[slot.Of(key)]]
		if owner != group && !slices.Contains(owners, owner) {
			owners = append(owners, owner)
		}
	}
	return owners
}

// serviceMap returns the shard map that contains g. It is zero if there is none, or if the store
// fails.
func (g *group) serviceMap(ctx context.Context) election.ShardMap {
	ctx, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()

	// A shard's group is SERVICE.SHARD, but the first one may have the name of the service.
	for _, service := range slices.Compact([]string{g.name, strings.TrimSuffix(g.name, path.Ext(g.name))}) {
		view, err := g.group(service).store.Read(ctx)
		if err == nil && slices.Contains(view.ShardMap.Groups, g.name) {
			return view.ShardMap
		}
	}
	return election.ShardMap{}
}
