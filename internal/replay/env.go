package replay

import "os"

// Shared says that tests let calls share their session's stream wherever nothing else is said, so
// that one suite runs over both carriers: UNDERSTUDY_SHARED is set.
var Multiplexed = os.Getenv("UNDERSTUDY_SHARED") != ""
