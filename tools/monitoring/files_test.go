package monitoring

import (
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/rulefmt"
	"github.com/prometheus/prometheus/promql/parser"
)

const docs = "../../docs/"

var parse = parser.NewParser(parser.Options{})

// alerts parses alerts.yaml with the Prometheus rule parser.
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

// queries returns the dashboard's queries by panel title, with Grafana variables substituted.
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

func TestAlertRunbooksExist(t *testing.T) {
	t.Parallel()
	for _, r := range alerts(t) {
		file, anchor, hasAnchor := strings.Cut(r.Annotations["runbook"], "#")
		page, err := os.ReadFile("../../" + file)
		if err != nil {
			t.Errorf("%s: read runbook: %v", r.Alert, err)
			continue
		}
		if hasAnchor && !slices.Contains(anchors(string(page)), anchor) {
			t.Errorf("%s: %s has no section #%s", r.Alert, file, anchor)
		}
	}
}

var (
	heading     = regexp.MustCompile(`(?m)^#+ (.+)$`)
	punctuation = regexp.MustCompile(`[^\w -]`)
)

// anchors returns the IDs that GitHub gives to the headings of a page.
func anchors(page string) []string {
	var ids []string
	for _, match := range heading.FindAllStringSubmatch(page, -1) {
		words := punctuation.ReplaceAllString(strings.ToLower(match[1]), "")
		ids = append(ids, strings.ReplaceAll(words, " ", "-"))
	}
	return ids
}

// A query that lists the labels to keep merges the deployments that differ in any other label.
func TestQueriesKeepTheLabelsOfDeployments(t *testing.T) {
	t.Parallel()
	all := queries(t)
	for _, r := range alerts(t) {
		all[r.Alert] = []string{r.Expr}
	}
	for name, list := range all {
		for _, query := range list {
			expr, err := parse.ParseExpr(query)
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			parser.Inspect(expr, func(n parser.Node, _ []parser.Node) error {
				if a, ok := n.(*parser.AggregateExpr); ok && !a.Without {
					t.Errorf("%s: aggregate with without, not by: %s", name, a)
				}
				if b, ok := n.(*parser.BinaryExpr); ok && b.VectorMatching != nil && b.VectorMatching.On {
					t.Errorf("%s: match with ignoring, not on: %s", name, b)
				}
				return nil
			})
		}
	}
}
