package main

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	testpb "google.golang.org/grpc/interop/grpc_testing"
)

// countingService has a request with an enum and numbers, which the greeter's lacks.
type countingService struct {
	testpb.UnimplementedTestServiceServer
	calls atomic.Int32
}

func (s *countingService) UnaryCall(context.Context, *testpb.SimpleRequest) (*testpb.SimpleResponse, error) {
	s.calls.Add(1)
	return new(testpb.SimpleResponse), nil
}

func TestInvalidJSONIsNeitherExecutedNorRetryable(t *testing.T) {
	for name, tt := range map[string]struct {
		body   string
		status int
		calls  int32
	}{
		"valid":          {`{"responseType": "COMPRESSABLE", "response_size": 1}`, http.StatusOK, 1},
		"misspelt enum":  {`{"responseType": "COMPRESSIBLE"}`, http.StatusBadRequest, 0},
		"nested enum":    {`{"payload": {"type": "COMPRESSIBLE"}}`, http.StatusBadRequest, 0},
		"misspelt field": {`{"responseSise": 1}`, http.StatusBadRequest, 0},
		"wrong type":     {`{"responseSize": "abc"}`, http.StatusBadRequest, 0},
		"out of range":   {`{"responseSize": 4294967296}`, http.StatusBadRequest, 0},
		"truncated":      {`{"responseSize": 1`, http.StatusBadRequest, 0},
		"not an object":  {`[]`, http.StatusBadRequest, 0},
		"empty":          {``, http.StatusBadRequest, 0},
	} {
		t.Run(name, func(t *testing.T) {
			s := grpc.NewServer()
			service := new(countingService)
			testpb.RegisterTestServiceServer(s, service)
			transcoder, err := newTranscoder(testpb.TestService_ServiceDesc.ServiceName, s)
			if err != nil {
				t.Fatal(err)
			}
			web := httptest.NewServer(transcoder)
			defer web.Close()
			req, err := http.NewRequestWithContext(t.Context(), http.MethodPost,
				web.URL+testpb.TestService_UnaryCall_FullMethodName, strings.NewReader(tt.body))
			if err != nil {
				t.Fatal(err)
			}
			req.Header.Set("Content-Type", "application/json")
			req.Header.Set("Connect-Protocol-Version", "1")
			resp, err := web.Client().Do(req)
			if err != nil {
				t.Fatal(err)
			}
			resp.Body.Close()
			web.Close() // waits for a handler that started despite the error
			if calls := service.calls.Load(); resp.StatusCode != tt.status || calls != tt.calls {
				t.Errorf("got status %d after %d calls, want %d after %d", resp.StatusCode, calls, tt.status, tt.calls)
			}
		})
	}
}
