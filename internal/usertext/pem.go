package usertext

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

const certificateForm = "use blocks from -----BEGIN CERTIFICATE----- to -----END CERTIFICATE-----"

// ReadCAs is like [ParseCAs], for the file at path.
func ReadCAs(path string) (*x509.CertPool, error) {
	text, err := ReadFile(path)
	if err != nil {
		return nil, err
	}
	return ParseCAs(path, text)
}

// ParseCAs returns the certificates in text, which is the content of the file at path. It fails if
// one is unusable. CertPool.AppendCertsFromPEM would skip that one, and nobody would notice until a
// peer presents a certificate from it.
func ParseCAs(path, text string) (*x509.CertPool, error) {
	blocks, err := decodePEM(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}

	pool := x509.NewCertPool()
	isEmpty := true
	for i, block := range blocks {
		if !strings.HasSuffix(strings.ToUpper(block.Type), "CERTIFICATE") { // such as a key or a CRL
			continue
		}

		// OpenSSL's TRUSTED CERTIFICATE can restrict or deny the trust, which Go would ignore.
		if block.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("%s: PEM block %d has the type %q; %s", path, i+1, block.Type, certificateForm)
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("%s: PEM block %d: %w; replace or remove that certificate", path, i+1, err)
		}
		pool.AddCert(cert)
		isEmpty = false
	}

	if isEmpty {
		return nil, fmt.Errorf("%s contains no PEM certificate; %s", path, certificateForm)
	}
	return pool, nil
}

// ParseKeyPair is like tls.X509KeyPair, but skips no damaged block, and always sets Leaf.
func ParseKeyPair(chain, key string) (tls.Certificate, error) {
	chainPEM, err := cleanPEM(chain)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("certificate: %w", err)
	}
	keyPEM, err := cleanPEM(key)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("key: %w", err)
	}

	pair, err := tls.X509KeyPair(chainPEM, keyPEM)
	if err == nil && pair.Leaf == nil { // with GODEBUG=x509keypairleaf=0
		pair.Leaf, err = x509.ParseCertificate(pair.Certificate[0])
	}
	return pair, err
}

// cleanPEM returns the blocks of text in the form that package pem writes.
func cleanPEM(text string) (clean []byte, _ error) {
	blocks, err := decodePEM(text)
	for _, block := range blocks {
		clean = append(clean, pem.EncodeToMemory(block)...)
	}
	return clean, err
}

var (
	// joinedBlocks matches where cat has appended a file to one without a final newline.
	joinedBlocks = regexp.MustCompile(`-----[ \t\r\x{feff}]*-----BEGIN `)
	// boundary matches the first or the last line of a block, unless it is commented out.
	boundary = regexp.MustCompile(`(?im)^[^#\n]*-----(BEGIN|END) `)
)

// otherEncoding has the characters that a PEM file leaves when it is appended to one with another
// encoding: the zero bytes of UTF-16, two hyphens of UTF-8 that are read as one character, and a
// byte order mark in the opposite order.
const otherEncoding = "\x00\u2d2d\ufffe"

// decodePEM returns all blocks of text, which may have comments between them.
func decodePEM(text string) (blocks []*pem.Block, _ error) {
	if strings.ContainsAny(text, otherEncoding) {
		return nil, errors.New("the file is binary, or mixes encodings; save it as PEM in UTF-8")
	}

	text = trimLines(joinedBlocks.ReplaceAllString(text, "-----\n-----BEGIN "))
	for block, rest := pem.Decode([]byte(text)); block != nil; block, rest = pem.Decode(rest) {
		blocks = append(blocks, block)
	}

	// pem.Decode silently skips a block that it cannot read.
	if len(boundary.FindAllStringIndex(text, -1)) != 2*len(blocks) {
		return nil, errors.New("a PEM block is damaged or incomplete; " +
			"each needs a line -----BEGIN TYPE-----, its base64, and a line -----END TYPE-----")
	}
	return blocks, nil
}
