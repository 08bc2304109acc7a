package node

import (
	"fmt"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/tables"
)

// logViewFailure logs that the function that the user has passed to understudy.NewIndexFunc or
// NewSum has failed for a row. The node sets this as tables.Catalog.OnFuncFailure, and the catalog
// calls that only for the first failure of each function, because a function may fail for millions
// of rows.
//
// The cause may be any value with which the function has panicked. Its URLs are cut to the scheme
// and the host, because the rest often has credentials.
func (n *Node) logViewFailure(f tables.FuncFailure) {
	n.log.Error("the function of a view failed; later failures of this view are not logged",
		"view", f.Index.String(), "row", logs.Truncate(f.Key),
		"err", logs.Truncate(logs.ShortenURLs(fmt.Sprint(f.Cause))),
		"stack", logs.TruncateStack(f.Stack))
}
