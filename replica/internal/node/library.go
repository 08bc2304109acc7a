package node

import (
	"cmp"
	"fmt"
	"runtime/debug"
	"sync"
)

const modulePath = "github.com/understudy-rpc/understudy"

// libraryVersion names this build of Understudy. A module that a checkout replaces has no version,
// so only its newest protocol tells it from another.
func libraryVersion(protocol uint32) string {
	return fmt.Sprintf("%s, protocol %d", moduleVersion(), protocol)
}

var moduleVersion = sync.OnceValue(func() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, module := range info.Deps {
			if module.Path == modulePath {
				return cmp.Or(module.Replace, module).Version
			}
		}
	}
	return "(devel)"
})
