package main

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/keytext"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const keyHelp = `
Pass a key as the status and the log show it: 'BTC/USD / #7' has a name and an integer. A key without
" / " and without quotes is a stored path, such as 'mail/#7'.`

// keyWord returns a stored key as one word of a shell, for a column of a table. Without the quotes,
// a script that splits the line at spaces would pass only the first name, and select all its rows.
func keyWord(key string) string { return shellWord(keytext.Show(key)) }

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
