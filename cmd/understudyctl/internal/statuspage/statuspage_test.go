package statuspage

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
)

func TestHandlerRejectsWritesAndForeignHosts(t *testing.T) {
	h := Handler(func(url.Values) any { return nil }, nil, []string{"ops.example"})
	for request, want := range map[string]int{
		"GET localhost:7380/":               http.StatusOK,
		"GET [::1]:7380/page.js":            http.StatusOK,
		"GET OPS.example/status.json":       http.StatusOK,
		"GET evil.example:7380/status.json": http.StatusForbidden,
		"GET 127.0.0.1.evil.example/":       http.StatusForbidden,
		"GET localhost/tables.json":         http.StatusForbidden,
		"POST 127.0.0.1/status.json":        http.StatusMethodNotAllowed,
	} {
		method, target, _ := strings.Cut(request, " ")
		w := httptest.NewRecorder()
		r := httptest.NewRequest(method, "http://"+target, nil)
		r.Header.Set("Sec-Fetch-Site", "cross-site")
		h.ServeHTTP(w, r)
		if w.Code != want {
			t.Errorf("%s: status %d, want %d", request, w.Code, want)
		}
	}
}
