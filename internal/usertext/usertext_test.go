package usertext

import (
	"crypto/x509"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/internal/testutil/typed"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func writeFile(t *testing.T, content string) string {
	path := filepath.Join(t.TempDir(), "file")
	check(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

// newCertificate returns a self-signed certificate and its key, in PEM.
func newCertificate() (cert, key string) {
	c := testcert.NewRoot()
	return string(c.PEM), string(c.KeyPEM)
}

func poolOf(certs ...string) *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM([]byte(strings.Join(certs, "")))
	return pool
}

func TestConcatenatedBundleHasEveryCAOrIsRefused(t *testing.T) {
	t.Parallel()
	a, _ := newCertificate()
	b, _ := newCertificate()
	encoding := func(variant string) string {
		if strings.HasPrefix(variant, "UTF-16") {
			return variant
		}
		return "UTF-8"
	}

	for firstName, first := range typed.Files(a) {
		for secondName, second := range typed.Files(b) {
			pool, err := ReadCAs(writeFile(t, first+second))
			if encoding(firstName) != encoding(secondName) {
				if !strings.Contains(fmt.Sprint(err), "save it as PEM in UTF-8") {
					t.Errorf("%s, then %s: error %v, want one about the encodings", firstName, secondName, err)
				}
			} else if err != nil || !pool.Equal(poolOf(a, b)) {
				t.Errorf("%s, then %s: error %v, want both CAs", firstName, secondName, err)
			}
		}
	}
}

func TestBundleMayHaveOtherContent(t *testing.T) {
	t.Parallel()
	a, key := newCertificate()
	b, _ := newCertificate()
	for name, text := range map[string]string{
		"comments":           "Főtanúsítvány\n=====\n" + a + "# the end\n",
		"a key":              key + a,
		"indentation":        "  " + strings.ReplaceAll(a, "\n", "\n  "),
		"a commented-out CA": a + "# " + strings.ReplaceAll(b, "\n", "\n# "),
	} {
		if pool, err := ParseCAs("ca.crt", text); err != nil || !pool.Equal(poolOf(a)) {
			t.Errorf("with %s: error %v, want exactly the one CA", name, err)
		}
	}
}

func TestUnusableCAIsNotSkipped(t *testing.T) {
	t.Parallel()
	a, key := newCertificate()
	b, _ := newCertificate()
	for _, tt := range []struct{ text, want string }{
		{"", "contains no PEM certificate"},
		{key, "contains no PEM certificate"},
		{a + b[:len(b)/2], "damaged or incomplete"},
		{a + b[len(b)/2:], "damaged or incomplete"},
		{a + "#" + b, "damaged or incomplete"},
		{a + strings.ToLower(b), "damaged or incomplete"},
		{a + strings.ReplaceAll(b, "CERTIFICATE", "Certificate"), `block 2 has the type "Certificate"`},
		{a + strings.ReplaceAll(b, "CERTIFICATE", "TRUSTED CERTIFICATE"), "block 2 has the type"},
		{a + strings.ReplaceAll(key, "PRIVATE KEY", "CERTIFICATE"), "block 2: x509: "},
	} {
		if _, err := ParseCAs("ca.crt", tt.text); !strings.Contains(fmt.Sprint(err), tt.want) {
			t.Errorf("ParseCAs(%q) = %v, want %q", tt.text, err, tt.want)
		}
	}
}

func TestChainKeepsAnIntermediateAfterAByteOrderMark(t *testing.T) {
	t.Parallel()
	leaf, key := newCertificate()
	intermediate, _ := newCertificate()
	pair, err := ParseKeyPair(leaf+"\ufeff"+intermediate, key)
	if err != nil || len(pair.Certificate) != 2 {
		t.Errorf("ParseKeyPair = %d certificates, %v; want 2", len(pair.Certificate), err)
	}
}

func TestPasswordKeepsItsSpacesAndBytes(t *testing.T) {
	t.Parallel()
	for _, want := range []string{"a", " a b ", "caf\xe9"} {
		if got, err := ReadPassword(writeFile(t, want+"\r\n")); got != want || err != nil {
			t.Errorf("ReadPassword = %q, %v; want %q", got, err, want)
		}
	}
}

func TestReadDecodesAnyText(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	alphabet := []rune("a \r\né世😀")
	for _, length := range []int{0, 1, 2, 3, 2047, 4096, 50_000} { // around the buffers of the decoder
		var b strings.Builder
		for range length {
			b.WriteRune(alphabet[random.IntN(len(alphabet))])
		}

		want := b.String()
		little := typed.UTF16(want, binary.LittleEndian)
		for i, content := range []string{want, "\ufeff" + want, little, typed.UTF16(want, binary.BigEndian)} {
			if got, err := Read(strings.NewReader(content)); got != want || err != nil {
				t.Errorf("encoding %d of %d characters: Read returned another text, and %v", i, length, err)
			}
		}
	}
}
