// Package usertext reads settings and text files as people write them, for example with a byte
// order mark or with the line ends of Windows. Each function returns the result of the clean form,
// or an error that names the cause. docs/reference/settings.md states the rules for users.
package usertext

import (
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// NewReader returns the text in r, without a byte order mark. It converts UTF-16 that has such a
// mark, as Windows PowerShell writes it. Other bytes are unchanged, because a password need not be
// UTF-8.
func NewReader(r io.Reader) io.Reader {
	return transform.NewReader(r, unicode.BOMOverride(transform.Nop))
}

// Read returns all text of [NewReader].
func Read(r io.Reader) (string, error) {
	text, err := io.ReadAll(NewReader(r))
	return string(text), err
}

// ReadFile is like [Read], for the file at path.
func ReadFile(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	return Read(f)
}

// ReadPassword returns the text of a file without its final line ends. Spaces are part of the
// password.
func ReadPassword(path string) (string, error) {
	text, err := ReadFile(path)
	return strings.TrimRight(text, "\r\n"), err
}

// ReadAgeKeys returns the private keys in a file. parse is age.ParseIdentities, on whose module the
// root module must not depend.
func ReadAgeKeys[K any](path string, parse func(io.Reader) ([]K, error)) ([]K, error) {
	text, err := ReadFile(path)
	if err != nil {
		return nil, err
	}

	keys, err := parse(strings.NewReader(trimLines(text)))
	if err != nil {
		// The error of age may quote a line, which could be a private key.
		return nil, fmt.Errorf("%s is not a list of private keys; "+
			"use the output of age-keygen, whose keys begin with AGE-SECRET-KEY-", path)
	}
	return keys, nil
}

// trimLines applies Trim to each line, because a file may have been concatenated from several that
// each had a byte order mark.
func trimLines(text string) string {
	var b strings.Builder
	for line := range strings.Lines(text) {
		b.WriteString(Trim(line))
		b.WriteByte('\n')
	}
	return b.String()
}

// CheckPlainFile returns an error if the file at path needs the decoding of this package. It is for
// a file that another library reads, which would silently skip the line or the certificate after a
// byte order mark. It returns nil for a file that it cannot read.
func CheckPlainFile(path string) error {
	var content []byte
	if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() { // a pipe can be read only once
		content, _ = os.ReadFile(path) // the other library reports the error
	}

	switch text := string(content); {
	case strings.ContainsAny(text, "\x00\ufeff"):
		return fmt.Errorf("%s has a byte order mark, or is in UTF-16; save it as UTF-8 without that mark", path)
	case joinedBlocks.MatchString(text):
		return fmt.Errorf("%s has two PEM blocks on one line; begin each on a new line", path)
	default:
		return nil
	}
}
