package replay

import "os"

// Multiplexed makes tests multiplex calls by default, so that the same suite can run with and
// without multiplexing.
var Multiplexed = os.Getenv("UNDERSTUDY_SHARED") != ""
