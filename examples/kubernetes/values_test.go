//go:build kubernetes

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf16"
)

const cleanValues = `image: quota:1
drainDelay: 5s
journal:
  enabled: true
  size: 10Gi
backup:
  schedule: "0 * * * *"
  claimName: backups
networkPolicy:
  enabled: true
`

// render runs helm template with a file. flag is the argument to which its path is appended.
func (c *cluster) render(flag, content string) (string, error) {
	file := filepath.Join(c.dir, "input.yaml")
	c.check(os.WriteFile(file, []byte(content), 0o600))

	// A parent chart passes its global values to this one.
	base := filepath.Join(c.dir, "base.yaml")
	c.check(os.WriteFile(base, []byte("{image: greeter, global: {region: eu}}"), 0o600))
	return c.try(c.admin, "helm", "template", service, chart, "--values", base, flag+file)
}

func TestFilesAsEditorsSaveThem(t *testing.T) {
	c := newCluster(t)
	const rules = "groups:\n  - name: a\n    rules: []\n"
	for flag, clean := range map[string]string{"--values=": cleanValues, "--set-file=monitoring.rules=": rules} {
		want, err := c.render(flag, clean)
		c.check(err)
		for form, content := range map[string]string{
			"a byte order mark": "\ufeff" + clean,
			"CRLF":              strings.ReplaceAll(clean, "\n", "\r\n"),
			"trailing spaces":   strings.ReplaceAll(clean, "\n", " \n"),
			"no final newline":  strings.TrimSuffix(clean, "\n"),
		} {
			if got, err := c.render(flag, content); got != want || err != nil {
				t.Errorf("%s with %s gives other manifests, or the error %v", flag, form, err)
			}
		}

		// Helm 4.2 cannot split a file of values in UTF-16 into its documents.
		var wide []byte
		for _, unit := range utf16.Encode([]rune("\ufeff" + clean)) {
			wide = append(wide, byte(unit), byte(unit>>8))
		}
		if got, err := c.render(flag, string(wide)); got != want && !strings.Contains(fmt.Sprint(err), "UTF-16") {
			t.Errorf("%s in UTF-16 gives other manifests, or the error %v", flag, err)
		}
	}
}

func TestMistypedValuesNameTheSettingAndAValidForm(t *testing.T) {
	c := newCluster(t)
	for _, test := range []struct{ values, setting, form string }{
		// Another letter case, or another name
		{`Replicas: 5`, "'Replicas'", "'replicas'"},
		{`backups: {schedule: "0 * * * *"}`, "'backups'", "'backup'"},
		{`networkpolicy: {enabled: true}`, "'networkpolicy'", "'networkPolicy'"},
		{`backup: {claimname: backups}`, "'claimname'", "'claimName'"},
		{`resources: {Limits: {memory: 2Gi}}`, "'Limits'", "'limits'"},
		{`resources: {limits: {Memory: 2Gi}}`, "'Memory'", "memory"},
		{`networkPolicy: {clients: [{podSelector: {matchlabels: {a: b}}}]}`, "'matchlabels'", "'matchLabels'"},
		{`env: [{name: A, Value: b}]`, "'Value'", "'value'"},
		{`updateStrategy: ondelete`, "/updateStrategy", "'OnDelete'"},
		{`journal: {size: 10gi}`, "/journal/size", "Gi"},
		{`service: Bank`, "/service", "[a-z]"},
		{`archive: {url: "S3://acme"}`, "/archive/url", "s3://"},

		// Another type
		{`journal: {enabled: "false"}`, "/journal/enabled", "boolean"},
		{`journal: {enabled: }`, "/journal", "'enabled'"},
		{`networkPolicy: {enabled: "false"}`, "/networkPolicy/enabled", "boolean"},
		{`createGroups: "no"`, "/createGroups", "boolean"},
		{`drainDelay: 5`, "drainDelay", "as in 5s"},
		{`etcd: {endpoints: "a:2379"}`, "/etcd/endpoints", "array"},

		// A space, a carriage return or a byte order mark inside quotes
		{`"backup ": {schedule: "0 * * * *"}`, "'backup '", "'backup'"},
		{`image: "quota:1 "`, "/image", "pattern"},
		{`image: "\ufeffquota:1"`, "/image", "pattern"},
		{`drainDelay: "5s "`, "/drainDelay", "ms|s|m"},
		{`tls: {secretName: "tls\r"}`, "/tls/secretName", "a-z0-9"},
		{`backup: {schedule: "@hourly ", claimName: a}`, "/backup/schedule", "pattern"},
		{`archive: {url: "s3://acme/prod "}`, "/archive/url", "s3://"},
		{`archive: {url: "s3://acme/prod\r"}`, "/archive/url", "s3://"},
		{`archive: {endpoint: "https://s3.example.com "}`, "/archive/endpoint", "https?://"},
	} {
		_, err := c.render("--values=", test.values)
		if text := fmt.Sprint(err); !strings.Contains(text, test.setting) || !strings.Contains(text, test.form) {
			t.Errorf("%s: got %v, want an error with %s and %s", test.values, err, test.setting, test.form)
		}
	}
}

// docs/operations/kubernetes.md gives these commands for a release that has a mistyped value.
func TestReleaseWithAMistypedValueCanBeCorrected(t *testing.T) {
	c := newCluster(t)
	c.run(append([]string{"helm", "install", "--skip-schema-validation"},
		release([]string{"createGroups=false", `networkpolicy={"enabled": true}`})...)...)
	if _, err := c.try(c.admin, "helm", "upgrade", service, chart, "--reuse-values"); err == nil {
		t.Error("the upgrade has kept the mistyped value")
	}

	values := c.run("helm", "get", "values", service, "-o", "yaml")
	values = strings.ReplaceAll(values, "networkpolicy", "networkPolicy")
	file := filepath.Join(c.dir, "values.yaml")
	c.check(os.WriteFile(file, []byte(values), 0o600))
	c.run("helm", "upgrade", service, chart, "--reset-values", "-f", file)
	c.run("kubectl", "get", "networkpolicy", service)
}
