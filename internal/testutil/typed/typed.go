// Package typed rewrites settings and files as people type and save them, for the tests of the code
// that reads them. Each map is keyed by the name of the variant.
package typed

import (
	"encoding/binary"
	"strings"
	"unicode/utf16"
)

const byteOrderMark = "\ufeff"

// Values returns value with each kind of invisible padding. An environment variable cannot be in
// UTF-16, because it cannot contain a zero byte.
func Values(value string) map[string]string {
	return map[string]string{
		"byte order mark": byteOrderMark + value,
		"CR":              value + "\r",
		"CRLF":            value + "\r\n",
		"trailing space":  value + " ",
		"leading space":   " " + value,
	}
}

// Names returns the near misses of the name of an environment variable.
func Names(name string) map[string]string {
	return map[string]string{
		"name with a byte order mark": byteOrderMark + name,
		"name with a trailing space":  name + " ",
		"name in lower case":          strings.ToLower(name),
	}
}

// Files returns the contents of files that a person would take for text.
func Files(text string) map[string]string {
	windows := strings.ReplaceAll(text, "\n", "\r\n")
	return map[string]string{
		"clean":            text,
		"byte order mark":  byteOrderMark + text,
		"UTF-16LE":         UTF16(windows, binary.LittleEndian),
		"UTF-16BE":         UTF16(text, binary.BigEndian),
		"CRLF":             windows,
		"trailing space":   strings.ReplaceAll(text, "\n", " \n"),
		"no final newline": strings.TrimSuffix(text, "\n"),
	}
}

// UTF16 returns text in UTF-16, after a byte order mark.
func UTF16(text string, order binary.AppendByteOrder) string {
	var b []byte
	for _, unit := range utf16.Encode([]rune(byteOrderMark + text)) {
		b = order.AppendUint16(b, unit)
	}
	return string(b)
}

// OtherCase returns text in upper case, or in lower case if it begins with an upper-case word or
// with a PEM block.
func OtherCase(text string) string {
	first := strings.TrimLeft(text, "-")
	if first != "" && first[0] >= 'A' && first[0] <= 'Z' {
		return strings.ToLower(text)
	}
	return strings.ToUpper(text)
}
