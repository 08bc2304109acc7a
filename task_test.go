package understudy_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
)

func TestNewTaskRejectsInvalidArguments(t *testing.T) {
	const longest = 128 - len(".ended")
	for _, c := range []struct {
		name    string
		keep    time.Duration
		isValid bool
	}{
		{"payout", 0, true},
		{"payout", -1, false},
		{"", 0, false},
		{"understudy", 0, false}, // its second table would have a reserved name
		{"understudy.payout", 0, false},
		{strings.Repeat("x", longest), 0, true},
		{strings.Repeat("x", longest+1), 0, false},
	} {
		func() {
			defer func() {
				p := recover()
				if isRejected := strings.Contains(fmt.Sprint(p), "NewTask"); isRejected == c.isValid {
					t.Errorf("NewTask(%q, %v) has panicked with %v", c.name, c.keep, p)
				}
			}()
			understudy.NewTask[*emptypb.Empty, *emptypb.Empty](c.name, c.keep)
		}()
	}
}
