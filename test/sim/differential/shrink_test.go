package differential

import "testing"

func TestShrinkKeepsOnlyWhatTheFailureNeeds(t *testing.T) {
	sendsLargeResponse := func(s Script) bool {
		for _, c := range s.Calls {
			if c.Kind == Download && usageOf(c.Handler).largest > 1000 {
				return true
			}
		}
		return false
	}
	shrunk := 0
	for seed := range uint64(100) {
		s := Generate(seed, 0)
		if !sendsLargeResponse(s) {
			continue
		}
		shrunk++
		s = shrink(s, 1000, sendsLargeResponse)
		steps := s.Calls[0].Handler
		isMinimal := len(s.Calls) == 1 && len(s.Calls[0].Client) == 0 && len(steps) == 1 &&
			steps[0].Count == 1 && steps[0].Size <= 2000 && len(s.ServerInterceptors) == 0 && s.Kill == 0
		if !sendsLargeResponse(s) || !isMinimal {
			t.Errorf("seed %d shrinks to %v", seed, s)
		}
	}
	if shrunk == 0 {
		t.Error("no script sends a large response")
	}
}
