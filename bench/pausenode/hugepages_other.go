//go:build !linux

package pausenode

import "errors"

func useHugePages() error { return errors.ErrUnsupported }
