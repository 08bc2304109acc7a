package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// An outcome is what a caller knows about the effect of a request.
type outcome int

const (
	notSent outcome = iota
	rejected
	maybeExecuted
	executed
)

// outcomeOf applies the meanings that the library's client gives to status codes. Where one code
// has two meanings, only the message tells them apart.
func outcomeOf(err error) outcome {
	s := status.Convert(err)
	switch s.Code() {
	case codes.OK:
		return executed
	case codes.DeadlineExceeded, codes.Canceled:
		if strings.Contains(s.Message(), "; nothing was sent") {
			return rejected
		}
		return maybeExecuted
	case codes.Unknown, codes.Internal, codes.Aborted, codes.DataLoss:
		return maybeExecuted
	default:
		if strings.Contains(s.Message(), "was executed") {
			return maybeExecuted
		}
		return rejected
	}
}

// A loadReport collects the results of a load in the input's order, and derives its error.
type loadReport struct {
	skipped  requestSet
	executed requestSet
	unknown  requestSet

	count        int // of the requests
	lastExecuted request
	failures     []loadFailure
	hasSent      bool
	hasDataLoss  bool
}

// A loadFailure is one cause of failure. In an outage, all calls in flight have the same.
type loadFailure struct {
	cause  string
	first  request
	others requestSet
}

func (f loadFailure) String() string {
	if len(f.others) == 0 {
		return fmt.Sprintf("%v: %s", f.first, f.cause)
	}
	return fmt.Sprintf("%v, and requests %v: %s", f.first, f.others, f.cause)
}

func (r *loadReport) add(c *loadCall) {
	r.count = c.number
	r.hasSent = r.hasSent || c.outcome != notSent
	r.hasDataLoss = r.hasDataLoss || status.Code(c.failure) == codes.DataLoss
	switch c.outcome {
	case executed:
		r.executed.add(c.number, c.number)
		r.lastExecuted = c.request
	case maybeExecuted:
		r.unknown.add(c.number, c.number)
	case notSent, rejected:
	}

	if c.failure == nil {
		return
	}
	cause := describeStatus(c.failure).Error()
	if i := slices.IndexFunc(r.failures, func(f loadFailure) bool { return f.cause == cause }); i >= 0 {
		r.failures[i].others.add(c.number, c.number)
	} else {
		r.failures = append(r.failures, loadFailure{cause: cause, first: c.request})
	}
}

// finish returns nil if every request was executed or skipped.
func (r *loadReport) finish(hasStopped bool) error {
	switch {
	case len(r.failures) > 0 && !r.hasSent:
		return usageError{errors.New(r.describe())}
	case len(r.failures) > 0 || hasStopped:
		return errors.New(r.describe())
	case r.count == 0:
		return usageError{errNoRequest}
	case r.skipped.last() > r.count:
		return fmt.Errorf("--skip names request %d, but the input has only %d; it needs the whole input of the "+
			"earlier command\n%s", r.skipped.last(), r.count, r.describeExecuted())
	default:
		return nil
	}
}

// describe lists why the load has stopped, its effects, and how to continue it.
func (r *loadReport) describe() string {
	var lines []string
	for _, f := range r.failures {
		lines = append(lines, f.String())
	}
	if len(lines) == 0 {
		lines = append(lines, "interrupted")
	}

	// After DataLoss no request is known to be executed, so a --skip list could omit lost ones.
	if r.hasDataLoss {
		return strings.Join(append(lines, fmt.Sprintf("May have been executed: requests %v. The group may have lost "+
			"any of them. Check its data, and repeat the command with the same input. In --skip, name those "+
			"that it has, and those that you want to omit.", union(r.skipped, r.executed, r.unknown))), "\n")
	}

	lines = append(lines, r.describeExecuted())
	if len(r.unknown) > 0 {
		lines = append(lines, fmt.Sprintf("May have been executed: requests %v. Check each, for example with "+
			"understudyctl get, and add it to --skip if it was.", r.unknown))
	}

	done := union(r.skipped, r.executed)
	if done.hasGaps() || len(r.unknown) > 0 {
		lines = append(lines, "--skip counts the requests, so do not insert or delete any. "+
			"To omit one, add it to --skip.")
	}
	if len(done) == 0 {
		return strings.Join(lines, "\n")
	}

	advice := "To continue, repeat the command with --skip "
	if len(r.failures) > 0 {
		advice = "To continue, correct the cause, and repeat the command with --skip "
	}
	return strings.Join(append(lines, advice+done.String()), "\n")
}

func (r *loadReport) describeExecuted() string {
	switch {
	case len(r.executed) > 0:
		return fmt.Sprintf("Executed: requests %v, the last on line %d.", r.executed, r.lastExecuted.line)
	case len(r.unknown) > 0:
		return "No call has succeeded."
	default:
		return "No request was executed."
	}
}
