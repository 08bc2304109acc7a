package kubernetes

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/typed"
)

// Connect sends no request, so nothing needs to listen at this server.
const kubeconfigText = `apiVersion: v1
kind: Config
current-context: a
clusters: [{name: a, cluster: {server: "http://127.0.0.1:1"}}]
contexts: [{name: a, context: {cluster: a, namespace: shop}}]
`

func TestKubeconfigIsReadAsPeopleWriteIt(t *testing.T) {
	file := filepath.Join(t.TempDir(), "config")
	t.Setenv("KUBERNETES_SERVICE_HOST", "")
	t.Setenv("KUBECONFIG", file)
	connect := func(content, namespace string) (*Store, error) {
		if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		return Connect(namespace)
	}
	wantRefusal := func(content, namespace, want string) {
		t.Helper()
		if _, err := connect(content, namespace); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("Connect = %v, want an error with %q", err, want)
		}
	}

	for variant, content := range typed.Files(kubeconfigText) {
		if s, err := connect(content, ""); err != nil || s.namespace != "shop" {
			t.Errorf("%s: another namespace, or the error %v", variant, err)
		}
	}
	wantRefusal(typed.OtherCase(kubeconfigText), "", "KUBECONFIG")
	wantRefusal(kubeconfigText, "SHOP", "lower case")

	for _, value := range typed.Values(file) {
		t.Setenv("KUBECONFIG", value)
		wantRefusal(kubeconfigText, "", "KUBECONFIG: the value ")
	}
}
