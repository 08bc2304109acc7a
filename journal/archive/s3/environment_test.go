package s3

import (
	"encoding/pem"
	"fmt"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/typed"
)

// Open sends no request, so these tests reach only the servers that they start.
const unusedEndpoint = "http://127.0.0.1:1"

func wantRefusal(t *testing.T, location string, parts ...string) {
	t.Helper()
	_, err := Open(location)
	for _, part := range parts {
		if text := fmt.Sprint(err); !strings.Contains(text, part) || strings.Contains(text, "hunter2") {
			t.Errorf("Open = %v, want an error with %q, and without the value", err, part)
		}
	}
}

func TestEveryVariableRefusesPadding(t *testing.T) {
	for _, name := range variables {
		for variant, value := range typed.Values("hunter2") {
			t.Run(name+"/"+variant, func(t *testing.T) {
				isolate(t, unusedEndpoint)
				t.Setenv(name, value)
				wantRefusal(t, "s3://acme", name+": ", "write the value without white space")
			})
		}
		for variant, other := range typed.Names(name) {
			t.Run(name+"/"+variant, func(t *testing.T) {
				isolate(t, unusedEndpoint)
				setenv(t, name+"=", other+"=hunter2")
				wantRefusal(t, "s3://acme", "has no effect; name it "+name)
			})
		}
	}
}

func TestEveryVariableInTheSourceIsChecked(t *testing.T) {
	files, err := filepath.Glob("*.go")
	check(t, err)
	for _, file := range slices.DeleteFunc(files, func(f string) bool { return strings.HasSuffix(f, "_test.go") }) {
		source, err := os.ReadFile(file)
		check(t, err)
		for _, match := range regexp.MustCompile(`"(AWS_\w+)"`).FindAllStringSubmatch(string(source), -1) {
			if !slices.Contains(variables, match[1]) {
				t.Errorf("%s reads %s, which is not in variables", file, match[1])
			}
		}
	}
}

func TestSchemeInUpperCaseIsRefused(t *testing.T) {
	isolate(t, strings.ToUpper(unusedEndpoint))
	wantRefusal(t, "s3://acme", "AWS_ENDPOINT_URL", "http://HOST")
	wantRefusal(t, "S3://acme", "s3://BUCKET/PREFIX")
}

func TestBundleIsReadAsPeopleSaveIt(t *testing.T) {
	server := httptest.NewTLSServer(new(recorder))
	defer server.Close()
	isolate(t, server.URL)

	ca := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	for variant, content := range typed.Files(ca) {
		t.Setenv("AWS_CA_BUNDLE", writeFile(t, content))
		if err := put(t.Context(), open(t, "s3://acme"), "a"); err != nil {
			t.Errorf("%s: %v", variant, err)
		}
	}

	t.Setenv("AWS_CA_BUNDLE", writeFile(t, ca+strings.ToLower(ca)))
	wantRefusal(t, "s3://acme", "AWS_CA_BUNDLE", "-----BEGIN ")
}

func TestSharedFilesAreReadOrNamed(t *testing.T) {
	variants := typed.Files(profile("default", "ops"))
	variants["upper case"] = strings.ToUpper(variants["clean"])
	for _, name := range []string{"AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"} {
		for variant, content := range variants {
			t.Run(name+"/"+variant, func(t *testing.T) {
				server := record(t, 0)
				setenv(t, "AWS_ACCESS_KEY_ID=", "AWS_SECRET_ACCESS_KEY=", "AWS_PROFILE=default",
					name+"="+writeFile(t, content))

				err := put(t.Context(), open(t, "s3://acme"), "a")
				if strings.HasPrefix(variant, "UTF-16") || variant == "upper case" {
					wantRemedy(t, err, name)
					wantRemedy(t, err, "in UTF-8")
				} else if !server.hasHeader("Credential=ops/") {
					t.Errorf("no request has the key of the file: %v", err)
				}
			})
		}
	}
}
