package node

import (
	"fmt"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/tables"
)

// logViewFailure logs that the user's function of a view has failed for a row. A view is an index
// or a sum that a function computes from the rows; see understudy.NewIndexFunc and NewSum. The node
// sets this as tables.Catalog.OnFuncFailure, and the catalog calls that only for the first failure
// of each view, because a function may fail for millions of rows.
//
// The cause may be any value with which the function has panicked. Its URLs are cut to the scheme
// and the host, because the rest often has credentials.
func (n *Node) logViewFailure(f tables.FuncFailure) {
	n.log.Error("the function of a view failed; later failures of this view are not logged",
		"view", f.Index.String(), "row", logs.Truncate(f.Key),
		"err", logs.Truncate(logs.ShortenURLs(fmt.Sprint(f.Cause))),
		"stack", logs.TruncateStack(f.Stack))
}
