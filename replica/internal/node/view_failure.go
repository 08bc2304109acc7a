package node

import (
	"fmt"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/tables"
)

// logViewFailure logs the first row for which the function of a view has failed.
func (n *Node) logViewFailure(f tables.FuncFailure) {
	n.log.Error("the function of a view failed; later failures of this view are not logged",
		"view", f.Index.String(), "row", logs.Truncate(f.Key),
		"err", logs.Truncate(logs.ShortenURLs(fmt.Sprint(f.Cause))),
		"stack", logs.TruncateStack(f.Stack))
}
