// Package statuspage serves the embedded status page of understudyctl.
package statuspage

import (
	"context"
	"embed"
	"encoding/json"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
)

//go:embed index.html page.css *.js
var assets embed.FS

// policy forbids external assets, inline scripts, framing, and the parsing of strings as HTML.
const policy = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"

// Handler serves the page, the result of status as /status.json, and that of browse as
// /tables.json. It calls them concurrently, with the query of the request.
//
// To prevent DNS rebinding, a request must address an IP address, localhost or one of hosts.
func Handler(
	status func(url.Values) any, browse func(context.Context, url.Values) (any, error), hosts []string,
) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET /", http.FileServerFS(assets))
	mux.HandleFunc("GET /status.json", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(status(r.URL.Query())) // fails only if the browser has disconnected
	})
	mux.HandleFunc("GET /tables.json", func(w http.ResponseWriter, r *http.Request) {
		// Another site cannot read the response, but could add to the operator's audit log.
		if site := r.Header.Get("Sec-Fetch-Site"); site == "cross-site" || site == "same-site" {
			http.Error(w, "the request comes from another site", http.StatusForbidden)
			return
		}
		result, err := browse(r.Context(), r.URL.Query())
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(result)
	})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		host := (&url.URL{Host: r.Host}).Hostname()
		matches := func(name string) bool { return strings.EqualFold(name, host) }
		if net.ParseIP(host) == nil && !matches("localhost") && !slices.ContainsFunc(hosts, matches) {
			http.Error(w, "unknown host name; see --allow-host", http.StatusForbidden)
			return
		}
		w.Header().Set("Content-Security-Policy", policy)
		w.Header().Set("Cross-Origin-Resource-Policy", "same-origin")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		w.Header().Set("Cache-Control", "no-store")
		mux.ServeHTTP(w, r)
	})
}
