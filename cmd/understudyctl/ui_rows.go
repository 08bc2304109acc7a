package main

import (
	"context"
	"encoding/base64"
	"fmt"
	"net/url"
	"path"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// browsePageSize is the number of rows that the status page shows at a time.
const browsePageSize = 25

// rowPage is what the status page shows of a table.
type rowPage struct {
	Rows []row  // their field Key is the result of keytext.Show
	Next []byte // the value of after for the next page, or nil
	// Elsewhere has the other shards that own a key for which the page has searched.
	Elsewhere []string
}

// browse returns the group's tables or, if the query names one, a page of its rows.
func (g *group) browse(ctx context.Context, query url.Values) (any, error) {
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
	keys, err := searchedKeys(query.Get("key"))
	if err != nil {
		return nil, err
	}

	// A shard refuses the keys of the others, which would fail the search for its own too.
	var elsewhere []string
	if query.Get("key") != "" && !tables.IsGroupTable(table) {
		keys, elsewhere = splitByOwner(keys, g.name, g.serviceMap(ctx))
	}
	page, err := readPage(ctx, s, table, keys, string(after))
	page.Elsewhere = elsewhere
	return page, err
}

// searchedKeys returns the keys whose rows match a search. None is below another, so no row matches
// twice. The empty key stands for the whole table.
func searchedKeys(text string) ([]string, error) {
	if text == "" {
		return []string{""}, nil
	}

	all := keytext.Meanings(text)
	if len(all) == 0 {
		return nil, fmt.Errorf("search: %w", tables.CheckKey(text))
	}
	isCovered := func(key string) bool {
		return slices.ContainsFunc(all, func(other string) bool { return strings.HasPrefix(key, other+"/") })
	}
	return slices.DeleteFunc(slices.Clone(all), isCovered), nil
}

// readPage returns the rows at and below each of keys in turn, from the one that follows after.
func readPage(ctx context.Context, s source, table string, keys []string, after string) (page rowPage, _ error) {
	add := func(r row) error {
		r.Key = keytext.Show(string(r.key))
		if tables.IsTimerTable(table) {
			r.Value = withShownKeys(r.Value)
		}
		page.Rows = append(page.Rows, r)
		return nil
	}

	// One row more than a page shows whether another page follows.
	for _, key := range keys {
		if len(page.Rows) > browsePageSize {
			break
		}
		if tables.CheckBound(key, after) != nil { // an earlier page has had the rows of this key
			continue
		}

		if key != "" && after == "" {
			own := &pb.InspectRequest{Table: table, Key: []byte(key), Exact: true}
			if _, err := scanRows(ctx, s, own, 1, add); err != nil {
				return page, err
			}
		}
		below := &pb.InspectRequest{Table: table, Key: []byte(key), After: []byte(after)}
		if _, err := scanRows(ctx, s, below, browsePageSize+1, add); err != nil {
			return page, err
		}
		after = ""
	}

	if len(page.Rows) > browsePageSize {
		page.Rows = page.Rows[:browsePageSize]
		page.Next = page.Rows[browsePageSize-1].key
	}
	return page, nil
}

// splitByOwner returns the keys that group owns, and the owners of the others. Without a map, the
// group owns all.
func splitByOwner(keys []string, group string, m election.ShardMap) (own, otherOwners []string) {
	if m.IsZero() {
		return keys, nil
	}

	for _, key := range keys {
		owner := m.Groups[m.Owners[slot.Of(key)]]
		if owner == group {
			own = append(own, key)
		} else if !slices.Contains(otherOwners, owner) {
			otherOwners = append(otherOwners, owner)
		}
	}
	return own, otherOwners
}

// serviceMap returns the shard map that contains g. It is zero if there is none, or if the store
// fails. The read of the rows then reports that failure.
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
