package main

import (
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/understudy-rpc/understudy/internal/keytext"
)

// pageKey is a key on the status page, which puts markup between its parts and so needs no quotes.
type pageKey struct {
	Parts    []pageKeyPart
	Argument string // the key as one word of a shell, for a command
}

type pageKeyPart struct {
	keytext.Part
	IsEscaped bool `json:",omitempty"` // Text is a Go string literal, because a browser cannot show the part
}

// newPageKey splits a stored key into its names and integers for the status page. It returns nil
// for the empty key.
func newPageKey(key string) *pageKey {
	if key == "" {
		return nil
	}

	// Escape a name with a character that would make it look like another name.
	misleads := func(r rune) bool {
		isInvisible := unicode.IsControl(r) && r != '\t'
		reordersText := unicode.Is(unicode.Bidi_Control, r)
		return isInvisible || reordersText
	}

	// keyWord returns the readable form of the key, quoted for a shell.
	k := &pageKey{Argument: keyWord(key)}
	for _, part := range keytext.Split(key) {
		isEscaped := !utf8.ValidString(part.Text) || strings.ContainsFunc(part.Text, misleads)
		if isEscaped {
			part.Text = strconv.Quote(part.Text)
		}
		k.Parts = append(k.Parts, pageKeyPart{part, isEscaped})
	}
	return k
}
