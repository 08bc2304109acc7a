package monitoring

import (
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/rulefmt"
	"github.com/prometheus/prometheus/promql/parser"
)

const docs = "../../docs/"

var parse = parser.NewParser(parser.Options{})

// alerts are the file's, as Prometheus reads it.
func alerts(t *testing.T) []rulefmt.Rule {
	t.Helper()
	groups, errs := rulefmt.ParseFile(docs+"monitoring/alerts.yaml", false, model.LegacyValidation, parse,
		slog.New(slog.DiscardHandler))
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
	var rules []rulefmt.Rule
	for _, g := range groups.Groups {
		rules = append(rules, g.Rules...)
	}
	return rules
}

// queries are the dashboard's, by the titles of their panels, with Grafana's variables filled in.
func queries(t *testing.T) map[string][]string {
	t.Helper()
	b, err := os.ReadFile(docs + "monitoring/dashboard.json")
	if err != nil {
		t.Fatal(err)
	}
	var dashboard struct {
		Panels []struct {
			Title   string
			Targets []struct{ Expr string }
		}
	}
	if err := json.Unmarshal(b, &dashboard); err != nil {
		t.Fatal(err)
	}
	of := map[string][]string{}
	for _, p := range dashboard.Panels {
		for _, target := range p.Targets {
			of[p.Title] = append(of[p.Title],
				strings.NewReplacer("$group", "greeter", "$__rate_interval", "1m").Replace(target.Expr))
		}
	}
	return of
}

// TestAlertsSayWhereToLook: each names a heading of docs/production.md.
func TestAlertRunbooksExist(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile(docs + "production.md")
	if err != nil {
		t.Fatal(err)
	}
	headings := map[string]bool{}
	for _, h := range regexp.MustCompile(`(?m)^#+ (.*)$`).FindAllStringSubmatch(string(text), -1) {
		anchor := regexp.MustCompile(`[^a-z0-9 -]`).ReplaceAllString(strings.ToLower(h[1]), "")
		headings["docs/production.md#"+strings.ReplaceAll(anchor, " ", "-")] = true
	}
	for _, r := range alerts(t) {
		if !headings[r.Annotations["see"]] {
			t.Errorf("%s: there is no %q", r.Alert, r.Annotations["see"])
		}
	}
}
