package main

import (
	"context"
	"slices"

	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const keyHelp = `
Pass a key as the status and the log show it: 'BTC/USD / #7' has a name and an integer. A key without
" / " and without quotes is a stored path, such as 'mail/#7'.`

// argumentKeys returns the keys that an argument stands for. A command uses the second only if the
// first selects nothing. That is the whole text as one name, because a shell removes the quotes of
// "BTC/USD".
func argumentKeys(text string) []string {
	keys := []string{keytext.Parse(text)}
	if name := tables.Key(text); tables.CheckKey(name) == nil {
		keys = append(keys, name)
	}
	return slices.Compact(keys)
}

// asRowKey returns the key of an event if the table has events there, and otherwise key itself.
func asRowKey(ctx context.Context, s source, table, key string) (string, error) {
	topicKey, eventKey, ok := keytext.AsEvent(key)
	if !ok {
		return key, nil
	}

	// Only the keys of events continue with an empty segment.
	events := &pb.InspectRequest{Table: table, Key: []byte(topicKey + "/")}
	_, err := scanRows(ctx, s, events, 1, func(row) error {
		key = eventKey
		return nil
	})
	return key, err
}
