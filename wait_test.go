package understudy_test

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
)

func TestNothingWaitsOutsideATurn(t *testing.T) {
	t.Parallel()
	cause := status.Error(codes.NotFound, "no job")
	err := understudy.RetryOnChange(cause, time.Hour)
	if st := status.Convert(err); !errors.Is(err, cause) || st.Code() != codes.NotFound || st.Message() != "no job" {
		t.Errorf("RetryOnChange = %v, want %v", err, cause)
	}
	if err := understudy.RetryOnChange(nil, time.Hour); !errors.Is(err, understudy.ErrTimeout) {
		t.Errorf("RetryOnChange(nil) = %v, want ErrTimeout", err)
	}
	for _, tc := range []struct {
		timeout time.Duration
		cond    bool
		want    codes.Code
	}{{0, true, codes.OK}, {time.Hour, false, codes.DeadlineExceeded}, {0, false, codes.DeadlineExceeded}} {
		err := understudy.Wait(t.Context(), tc.timeout, func() bool { return tc.cond })
		if status.Code(err) != tc.want {
			t.Errorf("Wait(%v, %v) = %v, want %v", tc.timeout, tc.cond, err, tc.want)
		}
	}
}
