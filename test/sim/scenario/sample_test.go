package scenario

import (
	"fmt"
	"os"
	"strconv"
)

// sampleSetting returns the number in an environment variable, or fallback if that is not set. It
// panics unless the number is positive, because a test without cases would pass.
func sampleSetting(name string, fallback int) int {
	text := os.Getenv(name)
	if text == "" {
		return fallback
	}

	n, err := strconv.Atoi(text)
	if err != nil || n < 1 {
		panic(fmt.Sprintf("%s=%s is not a positive integer", name, text))
	}
	return n
}
